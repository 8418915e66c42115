"""Stores a backlog, with one submit for each task: `python -m producer MODULE COUNT`."""

import sys
from importlib import import_module

app = import_module(sys.argv[1])
for number in range(int(sys.argv[2])):
    app.submit(number)
