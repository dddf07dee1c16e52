"""Tests the web UI's key editor, which must preserve exact bytes and never silently discard local or concurrent
changes."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.browser.pages import Page
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")

VALUE = "return document.querySelector('#keys-editor [name=value]')?.value"
CARET = """
const area = document.querySelector('#keys-editor [name=value]');
area.focus();
area.setSelectionRange(arguments[0], arguments[0]);
"""
HOLD_DELETE = """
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


def value_of(page: Page, key: str) -> bytes:
    found = page.node.get(key)
    assert found is not None
    return found


def edit(page: Page, key: str, at: int, keys: str) -> None:
    """Opens a key, types `keystrokes` at `caret_position`, and saves the value."""
    page.open(f"keys?key={key}")
    page.until(lambda: page.run(VALUE) is not None, "the value")
    page.run(CARET, at)
    page.driver.switch_to.active_element.send_keys(keys)
    page.click("#key-save")
    page.sees("toasts", "Saved.")


def test_a_key_is_found_by_its_prefix(page: Page) -> None:
    page.open("keys")
    page.click_text(".folder", "services/")
    page.click_text(".folder", "web/")
    page.click_text(".folder", "007/")
    page.click_text(".key", "weight")
    page.sees("keys-editor", "services/web/007/weight")
    page.click_text("#keys-crumbs a", "all keys")
    page.type("#keys-prefix", "mot")
    page.click("#keys-form button")
    page.click_text(".key", "d")
    page.until(
        lambda: "Don Quijote" in page.run("return document.querySelector('#keys-editor textarea')?.value ?? ''"),
        "the value",
    )


def test_a_key_is_made_edited_and_deleted(page: Page) -> None:
    page.open("keys")
    page.sees("keys-list", "services/")
    page.click("#keys-new")
    page.type("#key-name", "fleet/a b/ñ?#")
    page.type("#keys-editor [name=value]", "one")
    page.click("#key-save")
    page.sees("toasts", "Created.")
    page.until(lambda: page.count("#key-delete") == 1, "the editor of the new key")
    page.sees("keys-editor", "fleet/a b/ñ?#")
    page.sees("keys-list", "fleet/")
    page.type("#keys-editor [name=value]", "two")
    page.click("#key-save")
    page.sees("toasts", "Saved.")
    assert value_of(page, "fleet/a b/ñ?#") == b"two"
    page.click("#key-delete")
    page.asks("Delete this key?")
    page.click("dialog .danger")
    page.sees("toasts", "Deleted.")
    page.until(lambda: "fleet/" not in page.text("keys-list"), "no fleet/ folder")
    assert page.console() == []


def test_a_key_that_is_being_deleted_is_not_said_to_be_gone(page: Page) -> None:
    """The web UI sees the new revision before it receives the response to its own delete."""
    page.node.put("going", b"1")
    page.open("keys?key=going")
    page.run(HOLD_DELETE)
    page.click("#key-delete")
    page.click("dialog .danger")
    page.until(lambda: page.run("return window.listReads") >= 1, "a refresh of the key list")
    assert page.run("return document.querySelector('#keys-editor .editor-alert').hidden")
    page.run("window.release()")
    page.sees("toasts", "Deleted.")
    assert page.console() == []


@pytest.mark.parametrize(
    ("before", "at", "keys", "after"),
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
def test_what_is_not_edited_stays_to_the_byte(page: Page, before: bytes, at: int, keys: str, after: bytes) -> None:
    page.node.put("value", before)
    edit(page, "value", at, keys)
    assert value_of(page, "value") == after


def test_bytes_that_are_no_text_are_replaced_by_a_file_only(page: Page, tmp_path: Path) -> None:
    page.node.put("binary", b"\xff\x00\r\n")
    page.open("keys?key=binary")
    page.until(lambda: "ff 00 0d 0a" in (page.run(VALUE) or ""), "the value in hex")
    assert page.run("return document.querySelector('#keys-editor [name=value]').readOnly")
    assert page.run("return document.getElementById('key-save').disabled")
    content = bytes(range(256)) * 3
    (tmp_path / "new.bin").write_bytes(content)
    page.find("#key-file").send_keys(str(tmp_path / "new.bin"))
    page.click("#key-save")
    page.sees("toasts", "Saved.")
    assert value_of(page, "binary") == content
    (tmp_path / "big").write_bytes(b"x" * (512 * 1024 + 1))
    page.find("#key-file").send_keys(str(tmp_path / "big"))
    page.sees("toasts", "the maximum value size is 512 KiB")


def test_it_asks_before_what_was_typed_is_gone(page: Page) -> None:
    page.open()
    page.click("[data-view=keys]")
    page.click_text(".key", "motd")
    page.until(lambda: page.run(VALUE) is not None, "the value")
    page.run(CARET, 0)
    page.driver.switch_to.active_element.send_keys("typed ")
    text = page.run(VALUE)
    ways = {
        "another key": lambda: page.click_text(".key", "binary"),
        "another view": lambda: page.click("[data-view=flows]"),
        "a new key": lambda: page.click("#keys-new"),
        "back": page.driver.back,
    }
    for name, leave in ways.items():
        leave()
        page.asks("Discard unsaved changes?")
        page.click("dialog button[type=button]")
        page.until(lambda: page.count("dialog") == 0 and "key=motd" in page.driver.current_url, f"the editor still open after: {name}")
        assert page.run(VALUE) == text
    assert page.run("return !dispatchEvent(new Event('beforeunload', {cancelable: true}))"), "reloading or closing the tab must prompt"
    page.click_text(".folder", "services/")
    page.until(lambda: "api/" in page.text("keys-list"), "the folder opened during the edit")
    assert page.run(VALUE) == text
    page.click("[data-view=flows]")
    page.click("dialog .danger")
    page.sees("flows-range", "1 to 50")
    assert page.run("return dispatchEvent(new Event('beforeunload', {cancelable: true}))")
    assert value_of(page, "motd").startswith(b"Don")


def test_what_others_wrote_meanwhile_is_shown_and_not_overwritten(page: Page) -> None:
    page.open("keys?key=motd")
    page.until(lambda: "Quijote" in (page.run(VALUE) or ""), "the value")
    page.node.put("motd", b"by another")
    page.until(lambda: page.run(VALUE) == "by another", "the unedited value refreshed")
    page.run(CARET, 0)
    page.driver.switch_to.active_element.send_keys("mine ")
    page.node.put("motd", b"by a third")
    page.sees("keys-editor", "This key was modified by another client")
    assert page.run("return document.querySelector('.editor-alert textarea').value") == "by a third"
    assert page.run("return document.querySelector('#keys-editor > form > .field textarea').value") == "mine by another"
    assert value_of(page, "motd") == b"by a third"
    page.click("#key-mine")
    page.sees("toasts", "Saved.")
    assert value_of(page, "motd") == b"mine by another"


def test_a_save_that_others_forestalled_is_refused(page: Page) -> None:
    page.open("keys?key=motd")
    page.until(lambda: page.run(VALUE) is not None, "the value")
    page.run(CARET, 0)
    page.driver.switch_to.active_element.send_keys("mine ")
    page.run("document.getElementById('key-save').click()", page.node.put("motd", b"theirs"))
    page.sees("keys-editor", "This key was modified by another client")
    assert value_of(page, "motd") == b"theirs"
    page.click("#key-theirs")
    page.until(lambda: page.run(VALUE) == "theirs", "theirs")
    page.node.delete("motd")
    page.sees("keys-editor", "This key was deleted by another client")
    page.click("#key-mine")
    page.sees("toasts", "Saved.")
    assert value_of(page, "motd") == b"theirs"
    assert page.console("409", "404") == []


def test_the_address_holds_prefix_and_key(page: Page) -> None:
    page.open("keys")
    page.click_text(".folder", "services/")
    page.click_text(".folder", "api/")
    page.click_text(".key", "limits")
    page.until(lambda: "rate: 200" in (page.run(VALUE) or ""), "the value")
    page.driver.refresh()
    page.until(lambda: "rate: 200" in (page.run(VALUE) or ""), "the value after the reload")
    page.sees("keys-crumbs", "api/")
    page.driver.back()
    page.until(lambda: page.run(VALUE) is None, "no open key")
    page.driver.back()
    page.until(lambda: "web/" in page.text("keys-list"), "the parent folder")
    page.open("keys")
    page.click_text(".key", "binary")
    page.until(lambda: page.run(VALUE) is not None, "the value")
    page.driver.refresh()
    page.until(lambda: "00 01 02" in (page.run(VALUE) or ""), "the binary key restored from the URL")
