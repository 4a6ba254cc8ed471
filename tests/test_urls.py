"""URLs in messages have no credentials."""

import pytest

from zmesh._base.urls import join, redact, redacted_errors


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("s3://KEY:a/b+c@d@bucket/x is missing", "s3://***@bucket/x is missing"),
        ("https://token@host/x", "https://***@host/x"),
        ("'s3://b/x?region=eu&secret_key=a/b' fails", "'s3://b/x?region=eu&secret_key=***' fails"),
        ("https://host/x?X-Amz-Signature=12&sig=34&n=5", "https://host/x?X-Amz-Signature=***&sig=***&n=5"),
        ("s3://bucket/users/ann@example.org/x", "s3://bucket/users/ann@example.org/x"),
        ("/data/x?key=1", "/data/x?key=1"),
        ("s3://KEY:secret @bucket", "s3://***@bucket"),
        ("s3://KEY\n:secret\n@bucket", "s3://***@bucket"),
        ("s3:// KEY: secret@bucket", "s3://***@bucket"),
        ("sftp://ann:two words@host/x", "sftp://***@host/x"),
        ("https://token\n@host/x", "https://***@host/x"),
        ("/home/s3:/KEY:a/b@bucket?secret_key=c", "/home/s3:/***@bucket?secret_key=***"),
        ("http://host:80 refused ann@host", "http://host:80 refused ann@host"),
        ("s3://bucket: not for ann@host", "s3://bucket: not for ann@host"),
        ("C:/ann@host/x", "C:/ann@host/x"),
    ],
)
def test_credentials_are_redacted(text, shown):
    assert redact(text) == shown


def test_errors_are_redacted_with_their_causes():
    with pytest.raises(ValueError, match=r"^s3://\*\*\*@b$") as caught, redacted_errors():
        raise ValueError("s3://k:secret@b") from FileNotFoundError(2, "missing", "s3://k:secret@b")
    assert str(caught.value.__cause__) == "[Errno 2] missing: 's3://***@b'"


def test_a_name_is_joined_ahead_of_the_query():
    assert join("s3://b/x/?region=eu", "y") == "s3://b/x/y?region=eu"
    assert join("/why?not=1", "y") == "/why?not=1/y"
