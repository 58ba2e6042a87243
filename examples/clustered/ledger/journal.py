"""The writer, and its record of acknowledged writes. Each number is the time at which its write began."""

import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from .programs import Program

JOURNAL = Path("/journal/acknowledged")
PAUSE = Path("/journal/pause")
RECENT_NANOSECONDS = 2_000_000_000


def acknowledged() -> list[int]:
    return [int(line) for line in JOURNAL.read_text().split("\n")[:-1]]


class Probe(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        is_writing = time.time_ns() - max(acknowledged(), default=0) < RECENT_NANOSECONDS
        self.send_response_only(200 if is_writing else 503)
        self.end_headers()


def write_forever(program: Program) -> None:
    with JOURNAL.open("a") as journal:
        threading.Thread(target=ThreadingHTTPServer(("", 8080), Probe).serve_forever, daemon=True).start()

        while True:
            time.sleep(0.1)
            if PAUSE.exists():
                continue

            number = time.time_ns()
            try:
                program.write(number)
            except Exception as error:
                print(time.strftime("%T"), repr(error), flush=True)
            else:
                print(number, file=journal, flush=True)
