"""`zmesh dashboard` and `zmesh report`: the web dashboard, served live or saved as one HTML file."""

import ipaddress
import os
import re
import secrets
import socket
import webbrowser

import click

from zmesh._base.text import read_settings
from zmesh._dashboard import check_installed
from zmesh.exceptions import ConfigError

from .options import NODE

_TOKEN = re.compile(r"[A-Za-z0-9._~-]{16,200}")


@click.command()
@NODE
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="Port to listen on. Default: 27703, or the next free port.",
)
@click.option("--no-browser", is_flag=True, help="Do not open a browser.")
@click.option("--host", default="127.0.0.1", show_default=True, metavar="ADDR", help="Address to listen on.")
@click.option(
    "--tls-cert",
    type=click.Path(exists=True, dir_okay=False),
    metavar="FILE",
    help="TLS certificate. A non-loopback --host requires this or --behind-proxy.",
)
@click.option(
    "--tls-key",
    type=click.Path(exists=True, dir_okay=False),
    metavar="FILE",
    help="Private key of the TLS certificate.",
)
@click.option(
    "--behind-proxy", is_flag=True, help="Rely on a reverse proxy to provide TLS and to check the Host header."
)
@click.option(
    "--token-file",
    metavar="FILE",
    help="Read the access token from FILE, creating it if necessary. Default: a new token at each start.",
)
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
    """Serve the web dashboard until Ctrl-C.

    The dashboard is read-only. It shows failures, waiting tasks and where CPU time is spent. Prometheus can scrape
    /metrics, using the access token as a bearer token.
    """
    if bool(tls_cert) != bool(tls_key):
        raise ConfigError("--tls-cert and --tls-key must be given together")
    if not (_is_local(host) or tls_cert or behind_proxy):
        raise ConfigError(
            f"on {host} the dashboard would be sent over the network unencrypted: add --tls-cert and --tls-key, or "
            "--behind-proxy. Alternatively, omit --host and run `ssh -L 27703:127.0.0.1:27703 THIS_HOST` on your own "
            "machine"
        )
    token = _token(token_file) if token_file else secrets.token_urlsafe(24)
    once = [] if no_browser or not _has_screen() else [secrets.token_urlsafe(24)]

    def announce(address: str) -> None:
        click.echo(address)
        click.echo("Press Ctrl-C to stop.", err=True)
        if once:  # other users can see the browser's command line, so give it a single-use token
            webbrowser.open(address.replace(token, once[0]))

    check_installed()
    from zmesh._dashboard import server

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
    """Return the token stored in a file, creating the file if it does not exist."""
    try:
        token = read_settings(path).strip()
    except FileNotFoundError:
        token = secrets.token_urlsafe(24)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(token + "\n")
    if not _TOKEN.fullmatch(token):
        raise ConfigError(
            f"the token file {path} must contain only a token of 16 to 200 letters, digits, dots, dashes or underscores"
        )
    return token


@click.command()
@NODE
@click.option(
    "-o",
    "--output",
    default="mesh.html",
    type=click.Path(dir_okay=False),
    show_default=True,
    metavar="FILE",
    help="Write the report to FILE, or to standard output if FILE is -.",
)
def report(name: str, output: str) -> None:
    """Save the dashboard and its data as one HTML file that opens without a server.

    The report contains the names, errors and output of tasks. Share it only with people who may read them.
    """
    from zmesh._dashboard.report import render
    from zmesh.watch.watch import Watch

    with Watch(name) as source:
        text = render(source)
    if output == "-":
        click.echo(text, nl=False)
        return
    with open(f"{output}.part", "w") as file:  # if the disk fills up, the old file stays intact
        file.write(text)
    os.replace(f"{output}.part", output)
    click.echo(f"{output}: {len(text) / 1e6:.1f} MB")
