"""A client with a cookie jar, which can log in to `apps/index.php`."""

import secrets

from tests.integration.agents.affinity.harness import Response, send


class Browser:
    def __init__(self, service: str = "web") -> None:
        self.service = service
        self.name = f"user-{secrets.token_hex(6)}"
        self.cookies: dict[str, str] = {}
        self.backend = ""
        """The backend of the last login."""

    @property
    def headers(self) -> dict[str, str]:
        headers = {"X-Tenant": self.name, "Content-Type": "application/x-www-form-urlencoded"}
        return headers | ({"Cookie": "; ".join(map("=".join, self.cookies.items()))} if self.cookies else {})

    def open(self, port: int, path: str = "/", body: str | None = None) -> Response:
        response = send(port, path, self.headers, "GET" if body is None else "POST", body)
        for line in response.headers.get_all("Set-Cookie", []):
            name, value = line.partition(";")[0].split("=", 1)
            self.cookies[name] = value
        return response

    def log_in(self, form_port: int, port: int) -> None:
        response = self.open(port, "/login", f"name={self.name}&csrf={self.open(form_port, '/login').text}")
        assert response.status == 303, (self.service, response.status)
        self.backend = response.headers["X-Served-By"]
        assert self.is_logged_in(port), self.service

    def is_logged_in(self, port: int) -> bool:
        """Returns whether the application knows this user. Fails if the request does."""
        status, text, _ = self.open(port, "/account")
        assert (status, text) in ((200, self.name), (403, "")), (self.service, port, status, text)
        return status == 200
