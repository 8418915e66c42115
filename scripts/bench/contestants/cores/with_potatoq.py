"""The task on potatoq."""

import body
from potatoq import Potatoq

app = Potatoq("bench", broker="sqlite:///queue.db")
# Otherwise, its workers wouldn't sync their commits, as buquet's do.
app.conf.broker_transport_options = {"durable": True}


@app.task
def work(number: int) -> None:
    body.run(number)


submit = work.delay
