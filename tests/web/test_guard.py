"""Which requests the dashboard answers: whatever a web site, another user or a scanner may send."""

import pytest

from tests.web.asking import TOKEN, ask
from zmesh._dashboard.guard import Guard, Receive, Scope, Send


async def _page(scope: Scope, receive: Receive, send: Send) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/html")]})
    await send({"type": "http.response.body", "body": b"what others must not see"})


def _guard(*names: str, once: tuple[str, ...] = ()) -> Guard:
    return Guard(_page, token=TOKEN, port=27703, names=names, policy="default-src 'self'", once=list(once))


def test_the_token_opens_the_page_once_and_then_its_cookie_does() -> None:
    guard = _guard()
    assert ask(guard)[0] == 401
    status, headers, _ = ask(guard, f"/?token={TOKEN}")
    assert status == 200
    cookie, *rules = headers[b"set-cookie"].decode().split("; ")
    assert "HttpOnly" in rules
    assert "SameSite=Strict" in rules
    assert ask(guard, "/api/v1/now", cookie=f"other=1; {cookie}")[0] == 200
    assert ask(guard, "/metrics", authorization=f"Bearer {TOKEN}")[0] == 200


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
        status, answered, body = ask(_guard(), path, **headers)
        assert status == 401
        assert b"must not see" not in body
        assert b"set-cookie" not in answered


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:27703", "127.0.0.1.evil.example", "a@b", "", "10.0.0.9"]
)
def test_a_site_whose_name_leads_here_is_refused(host: str) -> None:
    assert ask(_guard(), f"/?token={TOKEN}", host=host)[0] == 421


def test_a_tunnel_a_named_host_and_a_proxy_are_ours() -> None:
    for host in ("localhost:8080", "127.0.0.1", "[::1]:9"):  # the near end of `ssh -L` has another port
        assert ask(_guard(), f"/?token={TOKEN}", host=host)[0] == 200
    assert ask(_guard("gpu1.example"), f"/?token={TOKEN}", host="gpu1.example:27703")[0] == 200
    assert ask(_guard("*"), f"/?token={TOKEN}", host="mesh.example")[0] == 200


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "NONSENSE"])
def test_nothing_can_be_changed(method: str) -> None:
    status, headers, _ = ask(_guard(), f"/?token={TOKEN}", method=method)
    assert status == 405
    assert headers[b"allow"] == b"GET, HEAD"


def test_a_secret_for_one_request_is_worth_nothing_afterwards() -> None:
    guard = _guard(once=("shown-to-all",))
    status, headers, _ = ask(guard, "/?token=shown-to-all")
    assert status == 200
    assert TOKEN.encode() in headers[b"set-cookie"]
    assert ask(guard, "/?token=shown-to-all")[0] == 401


def test_each_answer_carries_the_rules_for_browsers() -> None:
    for path in ("/", f"/?token={TOKEN}", "/static/x"):
        headers = ask(_guard(), path)[1]
        assert headers[b"content-security-policy"] == b"default-src 'self'"
        assert headers[b"x-content-type-options"] == b"nosniff"
        assert b"access-control-allow-origin" not in headers


@pytest.mark.parametrize("host", ["[", "[::1", "[x]:1", "localhost:[", "\xff"])
def test_a_malformed_host_is_refused(host):
    assert ask(_guard(), "/", host=host)[0] == 421


@pytest.mark.parametrize("token", ["%ff", "%ed%a0%80", "ÿ"])
def test_a_token_that_is_not_ascii_is_refused(token):
    assert ask(_guard(once=("secret",)), f"/?token={token}")[0] == 401


@pytest.mark.parametrize("query", ["", "?token=", "?token=wrong", "?token=wrong&token=again"])
def test_a_public_file_does_not_reveal_the_token(query):
    response = ask(_guard(once=("single-use",)), f"/static/style.css{query}")
    assert response[0] == 200
    assert TOKEN not in repr(response)
