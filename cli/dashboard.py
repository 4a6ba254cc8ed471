"""The commands `zmesh dashboard` and `zmesh report`: the mesh as a page in a browser."""

import ipaddress
import os
import re
import secrets
import socket
import webbrowser

import click

from zmesh._text import read_settings
from zmesh.exceptions import ConfigError
from zmesh.web import NEEDS, is_installed

from .watch.options import NODE

_TOKEN = re.compile(r"[A-Za-z0-9._~-]{16,200}")


@click.command()
@NODE
@click.option("--port", type=click.IntRange(0, 65535), help="27703, or the next that is free, by default.")
@click.option("--no-browser", is_flag=True, help="Open no browser.")
@click.option("--host", default="127.0.0.1", show_default=True, metavar="ADDR", help="Address to listen on.")
@click.option("--tls-cert", type=click.Path(exists=True, dir_okay=False), help="Certificate, to listen elsewhere.")
@click.option("--tls-key", type=click.Path(exists=True, dir_okay=False), help="Its private key.")
@click.option("--behind-proxy", is_flag=True, help="A proxy in front does TLS and checks the host name.")
@click.option("--token-file", metavar="FILE", help="Keep the token in this file; it is made if it is not there.")
def dashboard(
    name: str,
    port: int | None,
    no_browser: bool,
    host: str,
    tls_cert: str | None,
    tls_key: str | None,
    behind_proxy: bool,
    token_file: str | None,
) -> None:
    """Show the mesh as a page in a browser, until Ctrl-C.

    The page shows what failed, what waits and why, and where the time goes. It changes nothing. /metrics is for
    Prometheus, with the token as Bearer.
    """
    if bool(tls_cert) != bool(tls_key):
        raise ConfigError("--tls-cert and --tls-key belong together")
    if not (_is_local(host) or tls_cert or behind_proxy):
        raise ConfigError(
            f"on {host} others could read the page on its way: add --tls-cert and --tls-key, or --behind-proxy. Or "
            "leave --host out, and on your own machine type `ssh -L 27703:127.0.0.1:27703 THIS_HOST`"
        )
    token = _token(token_file) if token_file else secrets.token_urlsafe(24)
    once = [] if no_browser or not _has_screen() else [secrets.token_urlsafe(24)]

    def announce(address: str) -> None:
        click.echo(address)
        click.echo("Ctrl-C ends it.", err=True)
        if once:  # other users see the arguments of a browser: what stands there is worth nothing a moment later
            webbrowser.open(address.replace(token, once[0]))

    if not is_installed():
        raise ConfigError(NEEDS)
    from zmesh.web import server

    names = ("*",) if behind_proxy else (socket.gethostname(), socket.getfqdn()) if tls_cert else ()
    tls = (tls_cert, tls_key) if tls_cert and tls_key else None
    server.watch(name, server.listen(host, port), token=token, once=once, announce=announce, names=names, tls=tls)


def _is_local(host: str) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _has_screen() -> bool:
    return bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY") or os.environ.get("BROWSER"))


def _token(path: str) -> str:
    """Return the token in a file, which is made if it is not there."""
    try:
        token = read_settings(path).strip()
    except FileNotFoundError:
        token = secrets.token_urlsafe(24)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(token + "\n")
    if not _TOKEN.fullmatch(token):
        raise ConfigError(f"{path} must hold 16 to 200 letters, digits, dots, dashes or underscores, and nothing else")
    return token


@click.command()
@NODE
@click.option(
    *("-o", "--output"), default="mesh.html", type=click.Path(dir_okay=False), show_default=True, metavar="FILE",
    help="Where to; - is stdout.",
)  # fmt: skip
def report(name: str, output: str) -> None:
    """Write the page of the dashboard with its data as one file, which any browser opens without a server.

    It shows names, errors and printed lines of tasks: do not send it where these must not be read.
    """
    from zmesh.watch.watch import Watch
    from zmesh.web import report as page

    with Watch(name) as source:
        text = page.whole(source)
    if output == "-":
        click.echo(text, nl=False)
        return
    with open(f"{output}.part", "w") as file:  # a disk that fills up leaves the old file as it was
        file.write(text)
    os.replace(f"{output}.part", output)
    click.echo(f"{output}: {len(text) / 1e6:.1f} MB")
