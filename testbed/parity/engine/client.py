"""A client for one engine's socket. It sends what it is given, and decodes the response into JSON values."""

import io
import json
import socket
import struct
import tarfile
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPResponse

from values import Json

TIMEOUT_S = 90
# How long a server has to end an attached stream after the input.
HANGUP_TIMEOUT_S = 10
# The version that skein implements. A path that names one keeps it.
VERSION = "/v1.44"
STREAMS = {1: "stdout", 2: "stderr"}
FRAME_HEADER = struct.Struct(">B3xI")
TAR_MAGIC_OFFSET = 257


@dataclass(frozen=True)
class Request:
    method: str
    target: str
    body: bytes | None = None
    # Makes the request an upgrade, and is written to the connection after it.
    keys: bytes | None = None


@dataclass(frozen=True)
class Response:
    status: int
    body: Json
    raw: bytes = b""


@dataclass(frozen=True)
class Engine:
    name: str
    path: str

    def send(self, request: Request) -> Response:
        target = request.target if request.target.startswith("/v1.") else VERSION + request.target
        is_json = request.body is None or request.body.startswith((b"{", b"["))
        # `e30=` is `{}`: no credentials. Docker requires the header for a push.
        headers = {"Content-Type": "application/json" if is_json else "application/x-tar", "X-Registry-Auth": "e30="}
        if request.keys is not None:
            headers |= {"Connection": "Upgrade", "Upgrade": "tcp"}

        with socket.socket(socket.AF_UNIX) as unix, closing(HTTPConnection("localhost")) as connection:
            unix.settimeout(TIMEOUT_S)
            unix.connect(self.path)
            connection.sock = unix.dup()
            # A server may answer and close before it has read the body.
            with suppress(BrokenPipeError):
                connection.request(request.method, target, request.body, headers)
            response = connection.getresponse()
            if request.keys is not None and response.status == 101:
                return Response(response.status, {"Closed": _closes_after(unix, request.keys)})

            raw = response.read()
            return Response(response.status, _decode(response, raw), raw)


def _closes_after(stream: socket.socket, keys: bytes) -> bool:
    stream.settimeout(HANGUP_TIMEOUT_S)
    stream.sendall(keys)
    try:
        while stream.recv(4096):
            pass
    except TimeoutError:
        return False
    return True


def _decode(response: HTTPResponse, raw: bytes) -> Json:
    content_type = response.headers["Content-Type"] or ""
    if not raw:
        return None
    if content_type.startswith("application/json"):
        documents: list[Json] = [json.loads(line) for line in raw.splitlines() if line.strip()]
        return documents[0] if len(documents) == 1 else documents
    # Docker exports a container as application/octet-stream.
    if content_type == "application/x-tar" or raw.startswith(b"ustar", TAR_MAGIC_OFFSET):
        return _files(raw)
    if raw[0] in STREAMS and raw[1:4] == bytes(3):
        return _frames(raw)
    return raw.decode(errors="backslashreplace")


def _frames(raw: bytes) -> Json:
    frames: list[Json] = []
    while raw:
        stream, length = FRAME_HEADER.unpack_from(raw)
        end = FRAME_HEADER.size + length
        frames.append({STREAMS[stream]: raw[FRAME_HEADER.size : end].decode()})
        raw = raw[end:]
    return frames


def _files(raw: bytes) -> Json:
    with tarfile.open(fileobj=io.BytesIO(raw)) as archive:
        return {member.name: {"size": member.size, "mode": f"{member.mode:o}", "uid": member.uid} for member in archive}
