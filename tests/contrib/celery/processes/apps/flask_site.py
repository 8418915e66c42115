"""A Flask app with Celery, as in Flask's documentation, and with buquet's extension."""

import os

from celery import Task, shared_task
from flask import Flask, current_app

from buquet.contrib.celery import Celery
from buquet.contrib.flask import Buquet

buquet = Buquet()


def celery_init_app(flask_app):
    class FlaskTask(Task):
        def __call__(self, *args, **kwargs):
            with flask_app.app_context():
                return self.run(*args, **kwargs)

    celery_app = Celery(flask_app.name, task_cls=FlaskTask)
    celery_app.config_from_object(flask_app.config["CELERY"])
    celery_app.set_default()
    flask_app.extensions["celery"] = celery_app
    return celery_app


@shared_task(ignore_result=False)
def greet(name):
    return f"{current_app.config['GREETING']}, {name}"


@shared_task(ignore_result=False, buquet={"isolate": True})
def greet_in_child(name):
    return f"{current_app.config['GREETING']}, {name}"


@shared_task(ignore_result=False, base=Task)
def greet_without_base_class(name):
    """Rely on the worker for the application context."""
    return f"{current_app.config['GREETING']}, {name}"


@buquet.task
def greet_natively(name: str) -> str:
    return f"{current_app.config['GREETING']}, {name}"


def create_app():
    flask_app = Flask(__name__)
    flask_app.config.from_mapping(
        BUQUET_URL=os.environ["SITE_QUEUE_URL"],
        CELERY={"broker_url": os.environ["OLD_BROKER_URL"], "task_ignore_result": True},
        GREETING="Hello",
    )
    celery_init_app(flask_app)
    buquet.init_app(flask_app)

    @flask_app.post("/greet/<name>")
    def send_greetings(name):
        return {
            "plain": greet.delay(name).id,
            "isolated": greet_in_child.delay(name).id,
            "bare": greet_without_base_class.delay(name).id,
            "native": greet_natively.submit(name).id,
        }

    @flask_app.get("/result/<celery_id>")
    def show_result(celery_id):
        result = flask_app.extensions["celery"].AsyncResult(celery_id)
        return {"state": result.state, "value": str(result.result)}

    return flask_app
