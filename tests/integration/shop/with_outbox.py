"""A Flask app that saves each order together with a task."""

import os

from flask import Flask
from flask_sqlalchemy import SQLAlchemy

from buquet.contrib.flask import Buquet
from buquet.contrib.sqlalchemy import Outbox

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["DATABASE_URL"]
db = SQLAlchemy(app)
orders = db.Table("orders", db.Column("number", db.Integer))
buquet = Buquet()
buquet.init_app(app, outbox=Outbox(db.metadata))
app.cli.command("create")(lambda: db.create_all())  # noqa: PLW0108 -- click sets its attributes


@buquet.task(max_retries=50)
def ship(number):
    pass


@app.get("/<int:first>")
def order(first):
    for number in range(first, first + 4):
        db.session.execute(orders.insert().values(number=number))
        buquet.submit_on_commit(ship.using(unique=bool(number % 2)).prepare(number))
    if first % 5:  # the other requests are rolled back
        db.session.commit()
    return ""
