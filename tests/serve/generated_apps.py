"""Generates the source of FastAPI apps from guards, routers, mounts, lifespans and state, and requests for them."""

import random
import textwrap
from typing import NamedTuple

SHARED = """
import contextlib, threading
from typing import Annotated
from fastapi import APIRouter, Depends, FastAPI, Header, HTTPException, Request, Response

class Keys:
    def __init__(self):
        self.revoked = set()
    def __call__(self, key: Annotated[str, Header()] = ""):
        if not key or key in self.revoked:
            raise HTTPException(401)

class Block:
    def __init__(self, app, blocked, lock=None):
        self.inner, self.blocked = app, blocked
    async def __call__(self, scope, receive, send):
        is_blocked = dict(scope.get("headers", ())).get(b"key", b"").decode() in self.blocked
        await (Response(status_code=403) if is_blocked else self.inner)(scope, receive, send)

keys, blocked, calls = Keys(), set(), []

def counted():
    calls.append(1)

def anyone():
    return "anyone"

def member(checked: Annotated[None, Depends(keys)] = None):
    return "member"

@contextlib.asynccontextmanager
async def lifespan(served):
    served.state.model = "loaded"
    yield {"pool": "open"}
"""
GUARDS = ("[]", "[Depends(keys)]", "[Depends(counted, use_cache=False)]", "[Depends(member)]", "[Depends(anyone)]")
HANDLERS = (
    ("", "'plain'"),
    ("user: Annotated[str, Depends(anyone)] = 'nobody'", "user"),
    ("user: Annotated[str, Depends(member)] = 'nobody'", "user"),
    ("request: Request", "request.state.pool"),
    ("", "getattr(app.state, 'model', 'unset')"),
    ("", "len(calls)"),
)
# The ways to deploy an app: {name: (whether it is in a module, the form of its routes, the argument of serve.run)}
WAYS = {
    "module": (True, "functions", "app"),
    "module, ingress": (True, "functions", "serve.deployment(serve.ingress(app)()).bind()"),
    "module, methods": (True, "methods", "Api.bind()"),
    "module, factory": (True, "factory", "serve.deployment(serve.ingress(create)()).bind()"),
    "script": (False, "functions", "app"),
    "script, methods": (False, "methods", "Api.bind()"),
    "script, factory": (False, "factory", "serve.deployment(serve.ingress(create)()).bind()"),
}


class GeneratedApp(NamedTuple):
    sources: dict[str, str]  # {"functions", "methods" or "factory": the app's source in that form}
    requests: list[tuple[str, str]]  # (path, key)


def generate(seed, may_lock):
    rng = random.Random(seed)
    lock = "threading.Lock()" if may_lock and rng.random() < 0.3 else None
    setup = [f"app = FastAPI(lifespan=lifespan, dependencies={rng.choice(GUARDS[2:] + GUARDS[:1])})"]
    joins, prefixes, owners = [], {"app": ""}, {"app": "app"}
    for name in ("first", "second", "third"):
        parent = rng.choice([*prefixes])
        prefixes[name] = f"{prefixes[parent]}/{name}"
        if parent == owners[parent] and rng.random() < 0.5:
            owners[name] = name
            setup.append(f"{name} = FastAPI(dependencies={rng.choice(GUARDS)})")
            joins.append(f"{parent}.mount('/{name}', {rng.choice([name, f'Block({name}, blocked)'])})")
        else:
            owners[name] = owners[parent]
            setup.append(f"{name} = APIRouter(dependencies={rng.choice(GUARDS)})")
            joins.append(f"{parent}.include_router({name}, prefix='/{name}', dependencies={rng.choice(GUARDS)})")
    for name in dict.fromkeys(owners.values()):
        if rng.random() < 0.6:
            setup.append(f"{name}.add_middleware(Block, blocked=blocked, lock={lock})")
        if rng.random() < 0.5:
            setup.append(f"{name}.dependency_overrides[anyone] = member")
    routes = ["@app.get('/revoke')\ndef revoke(SELF):\n    keys.revoked.add('a'); blocked.add('b')"]
    paths = []
    for number, (parameters, result) in enumerate(HANDLERS * 2):
        owner = rng.choice([*prefixes])
        decorator = f"@{owner}.get('/{number}', dependencies={rng.choice(GUARDS)})"
        routes.append(
            f"{decorator}\n{rng.choice(['', 'async '])}def route{number}(SELF{parameters}):\n    return {result}"
        )
        paths.append(f"{prefixes[owner]}/{number}")
    head = rng.choice(["", "from __future__ import annotations\n"]) + SHARED
    before, body, after = ("\n".join(lines) + "\n" for lines in (setup, routes, joins[::-1]))
    functions = before + body.replace("SELF", "") + after
    ingress = "from zmesh import serve\n@serve.deployment\n@serve.ingress(app)\nclass Api:\n"
    sources = {
        "functions": head + functions,
        "methods": head + before + ingress + textwrap.indent(body.replace("SELF", "self, "), "    ") + after,
        "factory": head + "def create():\n" + textwrap.indent(functions + "return app\n", "    "),
    }
    requests = [(path, key) for path in paths for key in ("", "a", "b", "c")]
    return GeneratedApp(sources, [*requests, ("/revoke", "c"), *requests])
