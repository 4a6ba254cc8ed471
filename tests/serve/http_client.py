"""Sends HTTP requests to running applications."""

import http.client
import json
from typing import Any


def fetch(client: http.client.HTTPConnection, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
    """Send a request on an existing connection, and return the status and decoded body of the response."""
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    client.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body), headers)
    response = client.getresponse()
    data = response.read()
    is_json = response.headers.get("content-type") == "application/json"
    return response.status, json.loads(data) if is_json else data.decode()
