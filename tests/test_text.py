"""Decoding of files of settings."""

import pytest

from tests.saved_as import saved_in_every_way, saved_in_other_encodings
from zmesh._base import text
from zmesh._options.ignore_files import Exclusions
from zmesh.exceptions import ConfigError


@saved_in_every_way
def test_utf8_is_read_with_any_line_ends(encode):
    assert text.decode_settings(encode("José\nKöln €\n"), "a").splitlines() == ["José", "Köln €"]


@saved_in_other_encodings
def test_another_encoding_is_an_error_that_names_the_file(encode):
    with pytest.raises(ConfigError, match=r"a\.txt, line \d: .* save the file as UTF-8"):
        text.decode_settings(encode("name\nKöln\n"), "a.txt")


def test_the_error_has_the_line_of_the_first_invalid_byte():
    with pytest.raises(ConfigError, match="line 3"):
        text.decode_settings(b"\xef\xbb\xbfa\nb\n\xe9\n", "a")


def test_a_line_that_powershell_has_appended_to_an_ignore_file_is_not_overlooked(tmp_path):
    (tmp_path / ".gitignore").write_bytes(b"data/\n" + "secret.env\r\n".encode("utf-16-le"))
    with pytest.raises(ConfigError, match=r"\.gitignore, line 2"):
        Exclusions(str(tmp_path)).excludes("secret.env")
