"""All processes of a mesh run the same version of zmesh, and any other is refused in the handshake.

So messages and pickles may change freely between versions, except for what a refusal needs: Hello and Welcome, Join and
JoinRefused, a member's Row with its "version", and the "version" in a node's node.json.
"""

import re

from zmesh._version import __version__

# Hello, Join and Row also carry this number. Versions up to 0.5 compare it instead of the version, so it must
# differ from theirs, 1 and 2.
PROTOCOL = 3


def refusal(joiner: str, joiner_version: str, member: str, member_version: str = __version__) -> str:
    """Return why a process cannot work with a mesh of another version, and how to upgrade the older of the two.

    Args:
        joiner: What tries to connect, such as "this program".
        member: What it connects to, such as "the mesh".
    """
    if _numbers(joiner_version) < _numbers(member_version):
        remedy = f"Upgrade {joiner}: run `pip install .` in a clone of zmesh {member_version}"
    else:
        remedy = (
            "Upgrade the hosts with `zmesh up --hosts HOSTS --install`, or a single node with `zmesh down` and "
            f"`zmesh up`, which stops its work. To leave it running, use zmesh {member_version} here"
        )
    return (
        f"{joiner} runs zmesh {joiner_version or 'of an unknown version'} and {member} runs zmesh {member_version}, "
        f"but both must run the same version. {remedy}"
    )


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]{1,9}", version)]
