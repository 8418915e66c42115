"""Submit functions as tasks: once for each key, and tried again after errors that may pass."""

import logging
from decimal import Decimal

from buquet import Registry, RetryPolicy, TaskContext, Worker, connect

logging.getLogger("buquet").setLevel(logging.CRITICAL)  # the failures here are on purpose
tasks = Registry()  # needs no queue, so web code can import it without a connection
quick = RetryPolicy(initial_seconds=0.1, jitter=0)


@tasks.task("charge", retry_on=ConnectionError, retry_policy=quick)
def charge(order: int, amount: Decimal, *, context: TaskContext | None = None) -> str:
    if amount <= 0:
        raise ValueError("nothing to charge")  # not worth a retry
    if context is not None and context.attempt == 1:
        raise ConnectionError("the bank is busy")
    return f"charged {amount} for order {order}"


queue = connect("memory:")
tasks.bind(queue)

# --- in the web application: a request that comes twice charges once

first = charge.using(idempotency_key="order-1").submit(1, Decimal("4.90"))
again = charge.using(idempotency_key="order-1").submit(1, Decimal("4.90"))
print(again.id == first.id, again.is_duplicate)

free = charge.submit(2, Decimal(0))

# --- in the worker

Worker(queue, tasks).drain(retries=True)

# --- back in the web application

print(queue.get(first.id).result(), "on attempt", queue.get(first.id).attempt)
print(queue.get(free.id).status, "on attempt", queue.get(free.id).attempt)
print(charge(3, Decimal("7.00")))  # still a plain function

# Output:
# True True
# charged 4.90 for order 1 on attempt 2
# failed on attempt 1
# charged 7.00 for order 3
