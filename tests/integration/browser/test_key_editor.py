"""Tests the web UI's key editor, which must preserve exact bytes and never silently discard local or concurrent
changes."""

from pathlib import Path

import pytest

from tests.integration.browser.pages import DemoPage
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

GET_VALUE = "return document.querySelector('#keys-editor [name=value]')?.value"
SET_CARET = """
const area = document.querySelector('#keys-editor [name=value]');
area.focus();
area.setSelectionRange(arguments[0], arguments[0]);
"""
DELAY_DELETE_RESPONSE = """
const realFetch = window.fetch, held = new Promise((resolve) => { window.release = resolve; });
window.listReads = 0;
window.fetch = async (...request) => {
  const response = await realFetch(...request);
  if (request[1]?.method === "DELETE") await held;
  else if (String(request[0]).includes("keys_only")) window.listReads += 1;
  return response;
};
"""
"""Delays the response to a DELETE until `release` is called. `window.listReads` counts the reads of the key list."""
BACKSPACE, UNDO = "\ue003", "\ue009z\ue000"


def get_stored_value(page: DemoPage, key: str) -> bytes:
    value = page.node.get(key)
    assert value is not None
    return value


def edit_key(page: DemoPage, key: str, caret_position: int, keystrokes: str) -> None:
    """Opens a key, types `keystrokes` at `caret_position`, and saves the value."""
    page.open(f"keys?key={key}")
    page.wait_until(lambda: page.run_script(GET_VALUE) is not None, "the value")
    page.run_script(SET_CARET, caret_position)
    page.driver.switch_to.active_element.send_keys(keystrokes)
    page.click("#key-save")
    page.wait_text("toasts", "Saved.")


def test_key_is_found_by_prefix(page: DemoPage) -> None:
    page.open("keys")
    page.click_text(".folder", "services/")
    page.click_text(".folder", "web/")
    page.click_text(".folder", "007/")
    page.click_text(".key", "weight")
    page.wait_text("keys-editor", "services/web/007/weight")
    page.click_text("#keys-crumbs a", "all keys")
    page.type("#keys-prefix", "mot")
    page.click("#keys-form button")
    page.click_text(".key", "d")
    page.wait_until(
        lambda: "Don Quijote" in page.run_script("return document.querySelector('#keys-editor textarea')?.value ?? ''"),
        "the value",
    )


def test_key_is_created_edited_and_deleted(page: DemoPage) -> None:
    page.open("keys")
    page.wait_text("keys-list", "services/")
    page.click("#keys-new")
    page.type("#key-name", "fleet/a b/ñ?#")
    page.type("#keys-editor [name=value]", "one")
    page.click("#key-save")
    page.wait_text("toasts", "Created.")
    page.wait_until(lambda: page.count("#key-delete") == 1, "the editor of the new key")
    page.wait_text("keys-editor", "fleet/a b/ñ?#")
    page.wait_text("keys-list", "fleet/")
    page.type("#keys-editor [name=value]", "two")
    page.click("#key-save")
    page.wait_text("toasts", "Saved.")
    assert get_stored_value(page, "fleet/a b/ñ?#") == b"two"
    page.click("#key-delete")
    page.wait_dialog("Delete this key?")
    page.click("dialog .danger")
    page.wait_text("toasts", "Deleted.")
    page.wait_until(lambda: "fleet/" not in page.text("keys-list"), "no fleet/ folder")
    assert page.console_errors() == []


def test_own_delete_raises_no_conflict_alert(page: DemoPage) -> None:
    """The web UI sees the new revision before it receives the response to its own delete."""
    page.node.put("going", b"1")
    page.open("keys?key=going")
    page.run_script(DELAY_DELETE_RESPONSE)
    page.click("#key-delete")
    page.click("dialog .danger")
    page.wait_until(lambda: page.run_script("return window.listReads") >= 1, "a refresh of the key list")
    assert page.run_script("return document.querySelector('#keys-editor .editor-alert').hidden")
    page.run_script("window.release()")
    page.wait_text("toasts", "Deleted.")
    assert page.console_errors() == []


@pytest.mark.parametrize(
    ("before", "caret_position", "keystrokes", "after"),
    [
        (b"a: 1\r\nb: 2\r\n", 4, "0", b"a: 10\r\nb: 2\r\n"),
        (b"a: 1\r\nb: 2", 9, "\nc: 3", b"a: 1\r\nb: 2\r\nc: 3"),
        (b"a\r\nb\nc\rd\n\n", 1, "x", b"ax\r\nb\nc\rd\n\n"),
        (b"\xef\xbb\xbfa\n", 0, "x", b"\xef\xbb\xbfxa\n"),
        (b"\n\x1b[1m\xc2\xa0\xf0\x9f\x90\x8e\t", 1, "x", b"\nx\x1b[1m\xc2\xa0\xf0\x9f\x90\x8e\t"),
        (b"one\r\n\ntwo\n", 5, BACKSPACE + UNDO + "x", b"one\r\n\nxtwo\n"),
    ],
    ids=["CRLF", "new line matches line endings", "mixed", "byte-order mark", "control characters", "undone"],
)
def test_edit_preserves_untouched_bytes(
    page: DemoPage, before: bytes, caret_position: int, keystrokes: str, after: bytes
) -> None:
    page.node.put("value", before)
    edit_key(page, "value", caret_position, keystrokes)
    assert get_stored_value(page, "value") == after


def test_binary_value_is_replaceable_only_by_file(page: DemoPage, tmp_path: Path) -> None:
    page.node.put("binary", b"\xff\x00\r\n")
    page.open("keys?key=binary")
    page.wait_until(lambda: "ff 00 0d 0a" in (page.run_script(GET_VALUE) or ""), "the value in hex")
    assert page.run_script("return document.querySelector('#keys-editor [name=value]').readOnly")
    assert page.run_script("return document.getElementById('key-save').disabled")
    content = bytes(range(256)) * 3
    (tmp_path / "new.bin").write_bytes(content)
    page.find("#key-file").send_keys(str(tmp_path / "new.bin"))
    page.click("#key-save")
    page.wait_text("toasts", "Saved.")
    assert get_stored_value(page, "binary") == content
    (tmp_path / "big").write_bytes(b"x" * (512 * 1024 + 1))
    page.find("#key-file").send_keys(str(tmp_path / "big"))
    page.wait_text("toasts", "the maximum value size is 512 KiB")


def test_leaving_unsaved_edit_requires_confirmation(page: DemoPage) -> None:
    page.open()
    page.click("[data-view=keys]")
    page.click_text(".key", "motd")
    page.wait_until(lambda: page.run_script(GET_VALUE) is not None, "the value")
    page.run_script(SET_CARET, 0)
    page.driver.switch_to.active_element.send_keys("typed ")
    text = page.run_script(GET_VALUE)
    navigations = {
        "another key": lambda: page.click_text(".key", "binary"),
        "another view": lambda: page.click("[data-view=flows]"),
        "a new key": lambda: page.click("#keys-new"),
        "back": page.driver.back,
    }
    for name, navigate in navigations.items():
        navigate()
        page.wait_dialog("Discard unsaved changes?")
        page.click("dialog button[type=button]")
        page.wait_until(
            lambda: page.count("dialog") == 0 and "key=motd" in page.driver.current_url,
            f"the editor still open after: {name}",
        )
        assert page.run_script(GET_VALUE) == text
    assert page.run_script("return !dispatchEvent(new Event('beforeunload', {cancelable: true}))"), (
        "reloading or closing the tab must prompt"
    )
    page.click_text(".folder", "services/")
    page.wait_until(lambda: "api/" in page.text("keys-list"), "the folder opened during the edit")
    assert page.run_script(GET_VALUE) == text
    page.click("[data-view=flows]")
    page.click("dialog .danger")
    page.wait_text("flows-range", "1 to 50")
    assert page.run_script("return dispatchEvent(new Event('beforeunload', {cancelable: true}))")
    assert get_stored_value(page, "motd").startswith(b"Don")


def test_concurrent_write_is_shown_not_overwritten(page: DemoPage) -> None:
    page.open("keys?key=motd")
    page.wait_until(lambda: "Quijote" in (page.run_script(GET_VALUE) or ""), "the value")
    page.node.put("motd", b"by another")
    page.wait_until(lambda: page.run_script(GET_VALUE) == "by another", "the unedited value refreshed")
    page.run_script(SET_CARET, 0)
    page.driver.switch_to.active_element.send_keys("mine ")
    page.node.put("motd", b"by a third")
    page.wait_text("keys-editor", "This key was modified by another client")
    assert page.run_script("return document.querySelector('.editor-alert textarea').value") == "by a third"
    assert (
        page.run_script("return document.querySelector('#keys-editor > form > .field textarea').value")
        == "mine by another"
    )
    assert get_stored_value(page, "motd") == b"by a third"
    page.click("#key-mine")
    page.wait_text("toasts", "Saved.")
    assert get_stored_value(page, "motd") == b"mine by another"


def test_save_is_rejected_after_concurrent_write(page: DemoPage) -> None:
    page.open("keys?key=motd")
    page.wait_until(lambda: page.run_script(GET_VALUE) is not None, "the value")
    page.run_script(SET_CARET, 0)
    page.driver.switch_to.active_element.send_keys("mine ")
    page.run_script("document.getElementById('key-save').click()", page.node.put("motd", b"theirs"))
    page.wait_text("keys-editor", "This key was modified by another client")
    assert get_stored_value(page, "motd") == b"theirs"
    page.click("#key-theirs")
    page.wait_until(lambda: page.run_script(GET_VALUE) == "theirs", "theirs")
    page.node.delete("motd")
    page.wait_text("keys-editor", "This key was deleted by another client")
    page.click("#key-mine")
    page.wait_text("toasts", "Saved.")
    assert get_stored_value(page, "motd") == b"theirs"
    assert page.console_errors("409", "404") == []


def test_url_preserves_prefix_and_key(page: DemoPage) -> None:
    page.open("keys")
    page.click_text(".folder", "services/")
    page.click_text(".folder", "api/")
    page.click_text(".key", "limits")
    page.wait_until(lambda: "rate: 200" in (page.run_script(GET_VALUE) or ""), "the value")
    page.driver.refresh()
    page.wait_until(lambda: "rate: 200" in (page.run_script(GET_VALUE) or ""), "the value after the reload")
    page.wait_text("keys-crumbs", "api/")
    page.driver.back()
    page.wait_until(lambda: page.run_script(GET_VALUE) is None, "no open key")
    page.driver.back()
    page.wait_until(lambda: "web/" in page.text("keys-list"), "the parent folder")
    page.open("keys")
    page.click_text(".key", "binary")
    page.wait_until(lambda: page.run_script(GET_VALUE) is not None, "the value")
    page.driver.refresh()
    page.wait_until(lambda: "00 01 02" in (page.run_script(GET_VALUE) or ""), "the binary key restored from the URL")


@pytest.mark.parametrize("key", [".", ".."])
def test_key_of_dots_is_opened_and_saved(page: DemoPage, key: str) -> None:
    page.node.put(key, b"old")
    page.open(f"keys?key={key}")
    page.wait_until(lambda: page.find("#keys-editor textarea").get_property("value") == "old", "the value")
    page.type("#keys-editor textarea", "new")
    page.click("#key-save")
    page.wait_until(lambda: page.node.get(key) == b"new", "the saved value")
    assert page.run_script("return fetch(document.querySelector('a[download]').href).then((r) => r.text())") == "new"
