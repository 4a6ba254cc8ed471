"""ASGI middleware that checks the method, Host header and token of every dashboard request.

The dashboard shows private data: the names, errors and output of tasks. Even on 127.0.0.1, it can be reached by other
users of the machine and by websites open in a browser. The token keeps out other users. The Host check keeps out
websites whose names resolve to 127.0.0.1 (DNS rebinding). No request modifies anything.
"""

import hmac
import html
import ipaddress
import urllib.parse
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]

WILDCARDS = (str(ipaddress.IPv4Address(0)), str(ipaddress.IPv6Address(0)))
_HEADERS = [
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-resource-policy", b"same-origin"),
]
_ERROR_PAGE = """<!doctype html><html lang="en">
<meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>zmesh</title><link rel="stylesheet" href="static/style.css"><main><section class="empty"><h2>{title}</h2>
<p>{text}</p></section></main></html>"""


class Guard:
    """ASGI middleware that forwards only authorized requests. Use it only from the event loop's thread."""

    def __init__(
        self,
        application: Application,
        *,
        token: str,
        port: int,
        names: tuple[str, ...],
        policy: str,
        once: list[str],
    ) -> None:
        """Configure the checks.

        Args:
            application: The application that handles authorized requests.
            token: The secret that a request must present: as `?token=`, in the cookie, or as `Authorization: Bearer`.
            port: Part of the cookie's name, because browsers send a host's cookies to all of its ports.
            names: Accepted host names in addition to the loopback ones. "*" accepts any.
            policy: The Content-Security-Policy.
            once: Single-use tokens. Each is removed from the list when it is used.
        """
        self._application = application
        self._token = token.encode()
        self._cookie = f"zmesh-{port}"
        self._names = names
        self._anywhere = any(name in WILDCARDS for name in names)  # DNS rebinding cannot use an IP address
        self._once = once
        self._headers = [*_HEADERS, (b"content-security-policy", policy.encode())]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward or reject one request."""
        if scope["type"] != "http":
            return
        headers = {name: value for name, value in scope["headers"] if name in (b"host", b"authorization", b"cookie")}
        presented = urllib.parse.parse_qs(scope["query_string"].decode("latin-1")).get("token", [""])[0].encode()
        extra = list(self._headers)
        if not self._is_allowed_host(headers.get(b"host", b"").decode("latin-1")):
            await _reject(send, 421, "Wrong host name", "This dashboard is not served under that host name.", extra)
        elif scope["method"] not in ("GET", "HEAD"):
            extra.append((b"allow", b"GET, HEAD"))
            await _reject(
                send, 405, "Read-only", "The dashboard is read-only. It accepts only GET and HEAD requests.", extra
            )
        elif not (
            (is_login := hmac.compare_digest(presented, self._token) or self._consume_single_use_token(presented))
            or self._has_token(headers)
            or scope["path"].startswith("/static/")
        ):
            text = (
                "Open the full URL that zmesh dashboard printed, including the token at the end. The token changes "
                "each time the dashboard starts."
            )
            await _reject(send, 401, "Access token required", text, [*extra, (b"www-authenticate", b"Bearer")])
        else:
            if is_login:  # the cookie contains the token
                secure = "; Secure" if scope["scheme"] == "https" else ""
                cookie = f"{self._cookie}={self._token.decode()}; Path=/; HttpOnly; SameSite=Strict{secure}"
                extra.append((b"set-cookie", cookie.encode()))

            async def send_with_rules(message: MutableMapping[str, Any]) -> None:
                if message["type"] == "http.response.start":
                    message["headers"] = [*message["headers"], *extra]
                await send(message)

            await self._application(scope, receive, send_with_rules)

    def _is_allowed_host(self, host: str) -> bool:
        """Return whether a Host header names this server. The port is ignored, because a tunnel may change it."""
        try:
            name = urllib.parse.urlsplit(f"//{host}").hostname if host and "@" not in host else None
        except ValueError:
            return False
        if name is None:
            return False
        if "*" in self._names or name in ("localhost", *self._names):
            return True
        try:
            address = ipaddress.ip_address(name)
        except ValueError:
            return False
        return address.is_loopback or self._anywhere

    def _has_token(self, headers: dict[bytes, bytes]) -> bool:
        """Return whether the headers of a request contain the token."""
        kind, _, bearer = headers.get(b"authorization", b"").partition(b" ")
        tried = [bearer.strip() if kind.lower() == b"bearer" else b""]
        for pair in headers.get(b"cookie", b"").split(b";"):
            name, _, value = pair.strip().partition(b"=")
            if name == self._cookie.encode():
                tried.append(value)
        return any([hmac.compare_digest(candidate, self._token) for candidate in tried])  # noqa: C419  # constant time

    def _consume_single_use_token(self, presented: bytes) -> bool:
        """Return whether a request presents a single-use token, and invalidate that token."""
        for candidate in self._once:
            if hmac.compare_digest(presented, candidate.encode()):
                self._once.remove(candidate)
                return True
        return False


async def _reject(send: Send, status: int, title: str, text: str, headers: list[tuple[bytes, bytes]]) -> None:
    body = _ERROR_PAGE.format(title=html.escape(title), text=html.escape(text)).encode()
    start = [(b"content-type", b"text/html; charset=utf-8"), (b"content-length", str(len(body)).encode()), *headers]
    await send({"type": "http.response.start", "status": status, "headers": start})
    await send({"type": "http.response.body", "body": body})
