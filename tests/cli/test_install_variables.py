"""The variables with which an installed node starts."""

from zmesh._install import nodes


def test_conda_leaves_the_users_variables():
    variables = {"LD_LIBRARY_PATH": "/env/lib:/cuda", "CATALOG": "file:///env/xml", "EMPTY": ""}
    assert nodes._without_prefix(variables, "/env") == {"LD_LIBRARY_PATH": "/cuda", "EMPTY": ""}
