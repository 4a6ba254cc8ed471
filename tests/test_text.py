"""Decoding of user files."""

import pytest

from zmesh._base import text
from zmesh._options.ignore_files import Exclusions

TEXT = "name;city\r\nJosé;Köln €\r\nAnn;Ulm\r\n"
WIDE = ("utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")


@pytest.mark.parametrize("bom", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", *WIDE])
def test_unicode_encodings_are_detected_however_the_bytes_arrive(encoding, bom, caplog):
    data = (bom + TEXT).encode(encoding)
    assert text.decode(data, "a") == TEXT
    for size in (1, 3, 7, 100):
        chunks = [data[start : start + size] for start in range(0, len(data), size)]
        assert list(text.iter_lines(chunks, "a")) == TEXT.splitlines()
    assert not caplog.records


@pytest.mark.expects_warnings("text.encoding")
def test_lines_that_are_not_utf8_are_cp1252_with_one_warning(caplog):
    chunks = ["é\n".encode(), "„groß“\n".encode("cp1252"), b"\xe9\x81"]
    assert list(text.iter_lines(chunks, "a.txt")) == ["é", "„groß“", "é\x81"]
    assert caplog.messages == [
        "zmesh: a.txt is not valid UTF-8 and was read as Windows-1252 (cp1252) [zmesh.text.encoding]"
    ]
    assert text.decode(b"".join(chunks), "a.txt") == "é\n„groß“\né\x81"


def test_a_given_encoding_wins_and_is_strict():
    assert text.decode("é".encode(), "a", "latin-1") == "Ã©"
    assert text.decode("ab".encode("utf-16-be"), "a", "utf-16") == "ab"
    with pytest.raises(UnicodeDecodeError, match=r"a\.txt"):
        text.decode(b"\xe9 ", "a.txt", "utf-8")


def test_a_stray_zero_byte_is_not_utf16():
    assert text.decode(b"first\0second\nthird\n", "a") == "first\0second\nthird\n"


def test_settings_survive_lines_appended_by_powershell(tmp_path):
    (tmp_path / "ignore").write_bytes(b"*.log\rbuild\n" + "secret.txt\r\n".encode("utf-16-le"))
    assert text.read_settings(tmp_path / "ignore") == "*.log\nbuild\nsecret.txt\n"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_settings_keep_every_name_in_appended_utf16(encoding):
    for first in (b"data/\n", b"\xef\xbb\xbfdata/\n"):
        assert text.decode_settings(first + "秘密.env\r\n".encode(encoding), "a") == "data/\n秘密.env\n"
    assert text.decode_settings("data/\n数据上传/\n".encode(encoding), "a") == "data/\n数据上传/\n"


@pytest.mark.parametrize("rest", [b"secrets.env\n", b"secret.env\n", b"secrets.env\n" + "x\n".encode("utf-16-le")])
def test_settings_with_utf8_appended_to_utf16_are_refused(rest):
    with pytest.raises(UnicodeDecodeError, match="mixes UTF-16"):
        text.decode_settings("data/\r\n".encode("utf-16") + rest, "a")


@pytest.mark.expects_warnings("text.encoding")
def test_an_unterminated_line_appended_to_utf16_excludes_its_file(tmp_path):
    (tmp_path / ".gitignore").write_bytes("data/\r\n".encode("utf-16") + b"secret.env")
    assert Exclusions(str(tmp_path)).excludes("secret.env")


@pytest.mark.parametrize(
    ("encoding", "rest"),
    [
        ("utf-16-le", b"yy\r\nzz\r\n"),
        ("utf-16-le", b"3,4\n"),
        ("utf-16-le", "Köln\n".encode()),
        ("utf-16-le", b"yy\r\n" + "z\r\n".encode("utf-16")),
        ("utf-16-le", b"hello\n" + "z\n".encode("utf-16-le")),
        ("utf-16-be", b"yy\r\nzz\r\n"),
    ],
)
def test_lines_appended_to_utf16_are_refused_wherever_the_bytes_are_split(encoding, rest):
    content = "\ufeffname\r\nx\r\n".encode(encoding) + rest
    for chunks in ([content], [bytes([byte]) for byte in content]):
        with pytest.raises(UnicodeDecodeError, match="mixes UTF-16"):
            list(text.iter_lines(chunks, "a"))


@pytest.mark.parametrize(
    "content",
    [
        "name\n".encode("utf-16") + b"secret",
        "name\n".encode("utf-16-be") + b"hello\n",
        b"name\n" + "x\r\n".encode("utf-16"),
        b"name\n" + "xy\n".encode("utf-16-le"),
    ],
)
@pytest.mark.expects_warnings("text.encoding")
def test_a_possible_mixture_with_utf16_warns(caplog, content):
    text.decode(content, "a")
    assert "UTF-16" in caplog.text


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("line", ["数据上一页", "ਪੰਜਾਬ", "ગુજરાત ₹૧૦", "ഊഞ്ഞാൽ"])
def test_scripts_whose_bytes_look_like_line_ends_are_not_a_mixture(caplog, encoding, line):
    assert text.decode(f"\ufeff{line}\n{line}".encode(encoding), "a") == f"{line}\n{line}"
    assert not caplog.messages
