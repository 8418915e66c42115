"""Loads the module that its argument names, and evaluates each line of stdin there."""

import json
import sys
import traceback
from importlib import import_module

import celery


def describe(result):
    value = result.result
    return result.state, type(value).__name__ if isinstance(value, Exception) else value


names = {"celery": celery, "describe": describe} | vars(import_module(sys.argv[1]))
for line in sys.stdin:
    try:
        answer = json.dumps({"value": eval(line, names)})
    except Exception:  # noqa: BLE001 -- the test reports it
        answer = json.dumps({"traceback": traceback.format_exc()})
    sys.stdout.write(f"{answer}\n")
    sys.stdout.flush()
