"""`RuntimeEnv`, a validated form of the dict that `runtime_env=` takes. See docs/guides/runtime-env.md."""

from typing import Any

from zmesh._options import environments

__all__ = ["RuntimeEnv", "RuntimeEnvConfig"]


class RuntimeEnvConfig(dict[str, Any]):
    """The value of the key `config`. zmesh accepts and ignores it: setting up an environment has no timeout."""


class RuntimeEnv(dict[str, Any]):
    """A runtime environment. Its keyword arguments are the keys of `runtime_env=`; those that are None are left out.

    Raises:
        ConfigError: A key is unknown or a value is invalid.

    Example:
        >>> zmesh.runtime_env.RuntimeEnv(env_vars={"MODE": "test"}, pip=None)
        {'env_vars': {'MODE': 'test'}}
    """

    def __init__(self, **keys: Any) -> None:
        super().__init__({key: value for key, value in keys.items() if value is not None})
        environments.check(self)

    def to_dict(self) -> dict[str, Any]:
        """Return the environment as a plain dict."""
        return dict(self)

    def env_vars(self) -> dict[str, str]:
        """Return the environment variables."""
        return dict(self.get("env_vars") or {})
