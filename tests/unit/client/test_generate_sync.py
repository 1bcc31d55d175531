"""`kvclient/sync.py` is generated from a template and the async API."""

import pytest

import kvclient
from scripts.generators import sync_client

TEMPLATE = '''class Store:
    def lock(...) -> Blocking:
        """
        Args:
            ttl: Another description.
        """
        return forward(key, **..., value=1)
'''


@pytest.mark.starts_process
def test_a_function_gets_the_signature_and_docstring_of_the_async_one() -> None:
    source = sync_client.render(TEMPLATE)
    assert (
        "def lock(self, key: str, *, ttl: Seconds | str, wait: Seconds | None = None, value: Any = None) -> Blocking"
        in source
    )
    assert "    with kv.lock(" in source
    assert "            ttl: Another description.\n            wait: Seconds to wait" in source
    assert "forward(key, ttl=ttl, wait=wait, value=1)" in source


def test_a_template_that_describes_an_unknown_argument_is_rejected() -> None:
    with pytest.raises(LookupError, match="duration"):
        sync_client.render(TEMPLATE.replace("ttl:", "duration:"))


@pytest.mark.slow
@pytest.mark.starts_process
def test_a_changed_async_docstring_makes_the_file_out_of_date(monkeypatch: pytest.MonkeyPatch) -> None:
    assert sync_client.is_current()
    monkeypatch.setattr(kvclient.Store.snapshot, "__doc__", "Another description.")
    assert not sync_client.is_current()
