"""The entry point of the processes that a supervisor starts."""

import os
import sys

from buquet.process import starting

if __name__ == "__main__":
    starting.begin()
    from buquet.process import Service, run_and_exit, serve
    from buquet.process.supervisor import PATH_VARIABLE

    if path := os.environ.pop(PATH_VARIABLE, None):
        sys.path[:] = path.split(os.pathsep)
    service = Service.from_json(sys.argv[1])
    run_and_exit(lambda: serve(service), debug=service.debug)
