"""A program that serves moto on the given port, and applies one request at a time.

moto checks the condition of a write and then writes, without a lock. In its own threaded server, two concurrent creates
of one object sometimes both succeed, and jobrunner then rightly refuses to write a Delta table there.
"""

import sys
import threading
from collections.abc import Iterable
from wsgiref.types import StartResponse, WSGIEnvironment

from moto.server import DomainDispatcherApplication, MotoRequestHandler, create_backend_app
from werkzeug.serving import run_simple

_moto = DomainDispatcherApplication(create_backend_app)
_lock = threading.Lock()


def application(environment: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    with _lock:
        return list(_moto(environment, start_response))


if __name__ == "__main__":
    run_simple("127.0.0.1", int(sys.argv[1]), application, threaded=True, request_handler=MotoRequestHandler)
