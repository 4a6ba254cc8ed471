"""Decides which requests the dashboard answers at all: method, Host, token. It stands before every route.

The page shows what others must not read: names, errors and output of tasks. It listens on 127.0.0.1, where other users
of this machine and web sites in a browser can reach it, too. A token keeps out the first. The Host check keeps out
sites whose name points to 127.0.0.1 (DNS rebinding). No request changes anything.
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
_REFUSAL = """<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>zmesh</title><link rel="stylesheet" href="static/style.css"><main><section class="empty"><h2>{title}</h2>
<p>{text}</p></section></main></html>"""


class Guard:
    """An ASGI application that hands on what is allowed. Event loop only."""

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
        """Keep the rules.

        Args:
            application: what answers the requests that are allowed.
            token: the secret that a request must bring: as `?token=`, in the cookie, or as `Authorization: Bearer`.
            port: names the cookie, as browsers send those of one port to all ports of a host.
            names: hosts by which the page may be called, besides this machine's own; "*": any.
            policy: the Content-Security-Policy.
            once: secrets that are good for one request; those that were used are taken out.
        """
        self._application = application
        self._token = token.encode()
        self._cookie = f"zmesh-{port}"
        self._names = names
        self._anywhere = any(name in WILDCARDS for name in names)  # by a number no foreign site can come
        self._once = once
        self._headers = [*_HEADERS, (b"content-security-policy", policy.encode())]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer or refuse one request."""
        if scope["type"] != "http":
            return
        headers = {name: value for name, value in scope["headers"] if name in (b"host", b"authorization", b"cookie")}
        given = urllib.parse.parse_qs(scope["query_string"].decode("latin-1")).get("token", [""])[0].encode()
        extra = list(self._headers)
        if not self._is_ours(headers.get(b"host", b"").decode("latin-1")):
            await _refuse(send, 421, "Wrong host name", "This dashboard does not go by that name.", extra)
        elif scope["method"] not in ("GET", "HEAD"):
            extra.append((b"allow", b"GET, HEAD"))
            await _refuse(send, 405, "Read-only", "The dashboard changes nothing: it answers GET and HEAD.", extra)
        elif not (scope["path"].startswith("/static/") or self._knows(given, headers) or self._spends(given)):
            text = (
                "Open the whole address that zmesh dashboard printed, with the token at its end. "
                "Each start has a new token."
            )
            await _refuse(send, 401, "This page needs its token", text, [*extra, (b"www-authenticate", b"Bearer")])
        else:
            if given:
                secure = "; Secure" if scope["scheme"] == "https" else ""
                cookie = f"{self._cookie}={self._token.decode()}; Path=/; HttpOnly; SameSite=Strict{secure}"
                extra.append((b"set-cookie", cookie.encode()))

            async def send_with_rules(message: MutableMapping[str, Any]) -> None:
                if message["type"] == "http.response.start":
                    message["headers"] = [*message["headers"], *extra]
                await send(message)

            await self._application(scope, receive, send_with_rules)

    def _is_ours(self, host: str) -> bool:
        """Return whether a Host header names this server. The port may be another one: that of a tunnel."""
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

    def _knows(self, given: bytes, headers: dict[bytes, bytes]) -> bool:
        """Return whether a request brings the token."""
        kind, _, bearer = headers.get(b"authorization", b"").partition(b" ")
        tried = [given, bearer.strip() if kind.lower() == b"bearer" else b""]
        for one in headers.get(b"cookie", b"").split(b";"):
            name, _, value = one.strip().partition(b"=")
            if name == self._cookie.encode():
                tried.append(value)
        return any([hmac.compare_digest(one, self._token) for one in tried])  # noqa: C419  # each in the same time

    def _spends(self, given: bytes) -> bool:
        """Return whether a request brings a secret for one request, and forget that one."""
        for one in self._once:
            if hmac.compare_digest(given, one.encode()):
                self._once.remove(one)
                return True
        return False


async def _refuse(send: Send, status: int, title: str, text: str, headers: list[tuple[bytes, bytes]]) -> None:
    body = _REFUSAL.format(title=html.escape(title), text=html.escape(text)).encode()
    start = [(b"content-type", b"text/html; charset=utf-8"), (b"content-length", str(len(body)).encode()), *headers]
    await send({"type": "http.response.start", "status": status, "headers": start})
    await send({"type": "http.response.body", "body": body})
