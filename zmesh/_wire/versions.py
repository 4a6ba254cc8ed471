"""Protocol compatibility between releases, and the error messages for mismatches. See docs/operations/upgrading.md."""

from zmesh._version import __version__

# Nodes and drivers of different releases can work together if they have the same major protocol version.
PROTOCOL_MAJOR = 2
FIRST_VERSION = "0.1.0.dev0"  # assumed for releases that use protocol 1, whose handshakes carry no version


def incompatible(party: str, its_version: str, other: str, other_version: str = __version__) -> str:
    """Return the error message for a protocol mismatch between two parties, such as "the node" and "this program"."""
    return (
        f"{party} runs zmesh {its_version or FIRST_VERSION} and {other} runs zmesh {other_version or FIRST_VERSION}, "
        "which cannot work together"
    )


def different_release(of_joiner: str, of_mesh: str) -> str:
    """Return the error message for a node or driver that cannot join because the mesh uses a different protocol."""
    return f"{incompatible('this host', of_joiner, 'the mesh', of_mesh)}: install the same version on all hosts"
