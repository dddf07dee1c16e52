"""Users of `login_app.py`, who notice a logout or a cut connection."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from enum import Enum, auto
from http.client import HTTPConnection, HTTPException, HTTPResponse
from http.cookies import SimpleCookie
from typing import Final

from tests.e2e.kubernetes.login_app import EVENT, TICK_S, WEBSOCKET_MESSAGE

TIMEOUT_S: Final = 60.0
_UPGRADE_HEADERS: Final = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Version": "13",
}


class Activity(Enum):
    """What a user does after the login. The first two send no further request."""

    WEBSOCKET = auto()
    EVENT_STREAM = auto()
    POLLING = auto()


class User:
    """A browser. Each of its requests has a new connection, and so reaches any of the proxies."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._cookies = SimpleCookie()
        self._is_leaving = threading.Event()
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        self.activity: Activity | None = None
        self.messages = 0
        self.pod = ""

    def request(self, method: str, path: str) -> str:
        """Returns the name of the pod that has responded."""
        with self._open(method, path, {}) as response:
            return response.read().decode().strip()

    def log_in(self) -> User:
        self.pod = self.request("POST", "/login")
        return self

    def start(self, activity: Activity) -> None:
        sources = {
            Activity.WEBSOCKET: self._read_websocket,
            Activity.EVENT_STREAM: self._read_events,
            Activity.POLLING: self._poll,
        }
        self.activity = activity
        self._thread = threading.Thread(target=self._run, args=(sources[activity],), name="user", daemon=True)
        self._thread.start()

    def assert_connected(self) -> None:
        assert self._error is None, f"{self.activity} of a user of {self.pod} failed: {self._error!r}"

    def assert_logged_in(self) -> None:
        assert self.request("GET", "/account") == self.pod

    def leave(self) -> None:
        self._is_leaving.set()
        if self._thread is not None:
            self._thread.join()
        self.assert_connected()

    @contextmanager
    def _open(self, method: str, path: str, headers: dict[str, str], status: int = 200) -> Iterator[HTTPResponse]:
        cookies = "; ".join(f"{name}={cookie.value}" for name, cookie in self._cookies.items())
        with closing(HTTPConnection(self._address, timeout=TIMEOUT_S)) as connection:
            connection.request(method, path, headers=headers | {"Cookie": cookies})
            with connection.getresponse() as response:
                assert response.status == status, f"a user of {self.pod or 'no pod'} got {response.status} for {path}"
                for cookie in response.headers.get_all("Set-Cookie", ()):
                    self._cookies.load(cookie)
                yield response

    def _run(self, receive: Callable[[], Iterator[None]]) -> None:
        try:
            for _ in receive():
                self.messages += 1
                if self._is_leaving.is_set():
                    return
            raise ConnectionError("the server closed the connection")
        except (OSError, HTTPException, AssertionError) as error:
            self._error = error

    def _read_websocket(self) -> Iterator[None]:
        with self._open("GET", "/socket", _UPGRADE_HEADERS, status=101) as response:
            while response.fp.read(len(WEBSOCKET_MESSAGE)) == WEBSOCKET_MESSAGE:
                yield

    def _read_events(self) -> Iterator[None]:
        with self._open("GET", "/events", {}) as response:
            while response.read(len(EVENT)) == EVENT:
                yield

    def _poll(self) -> Iterator[None]:
        while True:
            self.assert_logged_in()
            yield
            time.sleep(TICK_S)
