"""Which requests the dashboard accepts, including those from other web sites, other users and port scanners."""

import pytest

from tests.web.asgi_client import TOKEN, request
from zmesh._dashboard.guard import Guard, Receive, Scope, Send


async def _page(scope: Scope, receive: Receive, send: Send) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/html")]})
    await send({"type": "http.response.body", "body": b"what others must not see"})


def _guard(*names: str, once: tuple[str, ...] = ()) -> Guard:
    return Guard(_page, token=TOKEN, port=27703, names=names, policy="default-src 'self'", once=list(once))


def test_token_sets_a_cookie_that_authenticates_later_requests() -> None:
    guard = _guard()
    assert request(guard).status == 401
    status, headers, _ = request(guard, f"/?token={TOKEN}")
    assert status == 200
    cookie, *rules = headers[b"set-cookie"].decode().split("; ")
    assert "HttpOnly" in rules
    assert "SameSite=Strict" in rules
    assert request(guard, "/api/v1/now", cookie=f"other=1; {cookie}").status == 200
    assert request(guard, "/metrics", authorization=f"Bearer {TOKEN}").status == 200


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"cookie": "zmesh-27703="},
        {"cookie": f"zmesh-1={TOKEN}"},  # of another dashboard
        {"authorization": f"Basic {TOKEN}"},
        {"authorization": f"Bearer {TOKEN}x"},
        {"authorization": "Bearer ÿ"},
    ],
)
def test_without_the_token_nothing_is_shown(headers: dict[str, str]) -> None:
    for path in ("/", "/api/v1/now", "/metrics", "/sd", "/?token=", "/?token=no", "/static", "/api/v1/now?token=%00"):
        status, response_headers, body = request(_guard(), path, **headers)
        assert status == 401
        assert b"must not see" not in body
        assert b"set-cookie" not in response_headers


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:27703", "127.0.0.1.evil.example", "a@b", "", "10.0.0.9"]
)
def test_unknown_host_header_is_refused(host: str) -> None:
    assert request(_guard(), f"/?token={TOKEN}", host=host).status == 421


def test_host_headers_of_tunnels_configured_names_and_proxies_are_accepted() -> None:
    for host in ("localhost:8080", "127.0.0.1", "[::1]:9"):  # the local end of `ssh -L` has another port
        assert request(_guard(), f"/?token={TOKEN}", host=host).status == 200
    assert request(_guard("gpu1.example"), f"/?token={TOKEN}", host="gpu1.example:27703").status == 200
    assert request(_guard("*"), f"/?token={TOKEN}", host="mesh.example").status == 200


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "NONSENSE"])
def test_only_get_and_head_are_allowed(method: str) -> None:
    status, headers, _ = request(_guard(), f"/?token={TOKEN}", method=method)
    assert status == 405
    assert headers[b"allow"] == b"GET, HEAD"


def test_single_use_token_cannot_be_reused() -> None:
    guard = _guard(once=("shown-to-all",))
    status, headers, _ = request(guard, "/?token=shown-to-all")
    assert status == 200
    assert TOKEN.encode() in headers[b"set-cookie"]
    assert request(guard, "/?token=shown-to-all").status == 401


def test_every_response_has_security_headers() -> None:
    for path in ("/", f"/?token={TOKEN}", "/static/x"):
        headers = request(_guard(), path).headers
        assert headers[b"content-security-policy"] == b"default-src 'self'"
        assert headers[b"x-content-type-options"] == b"nosniff"
        assert b"access-control-allow-origin" not in headers


@pytest.mark.parametrize("host", ["[", "[::1", "[x]:1", "localhost:[", "\xff"])
def test_a_malformed_host_is_refused(host):
    assert request(_guard(), "/", host=host).status == 421


@pytest.mark.parametrize("token", ["%ff", "%ed%a0%80", "ÿ"])
def test_a_token_that_is_not_ascii_is_refused(token):
    assert request(_guard(once=("secret",)), f"/?token={token}").status == 401


@pytest.mark.parametrize("query", ["", "?token=", "?token=wrong", "?token=wrong&token=again"])
def test_a_public_file_does_not_reveal_the_token(query):
    response = request(_guard(once=("single-use",)), f"/static/style.css{query}")
    assert response.status == 200
    assert TOKEN not in repr(response)
