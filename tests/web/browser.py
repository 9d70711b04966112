"""A headless browser driven by W3C WebDriver. Its methods block, so under trio call them from a worker thread."""

from __future__ import annotations

import base64
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory
from typing import Any

import httpx

DRIVER = "chromedriver"
START_TIMEOUT_S = 60.0
# Disable the browser's own requests, because tests have no internet access.
_ARGUMENTS = (
    "--headless=new",
    "--disable-gpu",
    "--hide-scrollbars",
    "--disable-quic",
    "--disable-sync",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-first-run",
)


class Browser:
    """One window."""

    def __init__(self, client: httpx.Client, session: str) -> None:
        self._client = client
        self._path = f"/session/{session}"

    def _ask(self, path: str, body: dict[str, Any]) -> Any:
        answer = self._client.post(self._path + path, json=body)
        value = answer.json()["value"]
        assert answer.is_success, value
        return value

    def open(self, url: str) -> None:
        self._ask("/url", {"url": url})

    def run(self, script: str, *arguments: object) -> Any:
        """Run a function body in the page and return its result."""
        return self._ask("/execute/sync", {"script": script, "args": list(arguments)})

    def run_async(self, script: str, *arguments: object) -> Any:
        """Like `run`, for a function body that passes its result to its last argument."""
        return self._ask("/execute/async", {"script": script, "args": list(arguments)})

    def wait(self, condition: str, *arguments: object) -> Any:
        """Poll an expression in the page, and return its first truthy value."""
        script = f"""
            const done = arguments[arguments.length - 1];
            const look = () => {{
              const found = {condition};
              if (found) done(found); else setTimeout(look, 50);
            }};
            look();"""
        return self.run_async(script, *arguments)

    def press(self, *keys: str) -> None:
        """Press keys in sequence, given as WebDriver key codes (section 17.4.2)."""
        actions = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self._ask("/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": actions}]})

    def paste(self, text: str) -> None:
        """Insert text into the focused field at once."""
        self._ask("/goog/cdp/execute", {"cmd": "Input.insertText", "params": {"text": text}})

    def open_tab(self, url: str) -> None:
        """Go on in a new tab, as after a tap on a notification. The old one is closed."""
        handle = self._ask("/window/new", {"type": "tab"})["handle"]
        self._client.delete(self._path + "/window")
        self._ask("/window", {"handle": handle})
        self.open(url)

    def handle(self) -> str:
        """Identify the present window."""
        return self._client.get(self._path + "/window").json()["value"]

    def open_window(self, url: str) -> str:
        """Go on in a further window, and return its handle."""
        self.switch_to(handle := self._ask("/window/new", {"type": "window"})["handle"])
        self.open(url)
        return handle

    def switch_to(self, handle: str) -> None:
        self._ask("/window", {"handle": handle})

    def close_window(self, handle: str) -> None:
        self.switch_to(handle)
        self._client.delete(self._path + "/window")

    def resize(self, width: int, height: int) -> None:
        command = {"cmd": "Emulation.setDeviceMetricsOverride", "params": {}}
        command["params"] = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self._ask("/goog/cdp/execute", command)

    def prefer(self, scheme: str) -> None:
        """Set the preferred colour scheme: `light` or `dark`."""
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self._ask("/goog/cdp/execute", {"cmd": "Emulation.setEmulatedMedia", "params": {"features": features}})

    def screenshot(self, *, is_whole: bool = False) -> bytes:
        """The window, or the whole page, as PNG."""
        if is_whole:
            command = {"cmd": "Page.captureScreenshot", "params": {"captureBeyondViewport": True}}
            return base64.b64decode(self._ask("/goog/cdp/execute", command)["data"])
        return base64.b64decode(self._client.get(self._path + "/screenshot").json()["value"])

    def complaints(self) -> list[str]:
        """Return the browser console's messages, including errors and content security policy violations."""
        return [entry["message"] for entry in self._ask("/se/log", {"type": "browser"})]


@contextmanager
def browser(wait_s: int = 30) -> Iterator[Browser]:
    """Open a browser with a fresh profile. `wait_s` limits `Browser.wait`."""
    # As root, Chromium starts only without its sandbox. It loads only our own pages here.
    arguments = [*_ARGUMENTS, *(["--no-sandbox"] if os.geteuid() == 0 else [])]
    with TemporaryDirectory(prefix="f-browser-", ignore_cleanup_errors=True) as folder:
        process = subprocess.Popen([DRIVER, "--port=0"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        try:
            port = _port(process)
            options = {"args": [*arguments, f"--user-data-dir={folder}"], "binary": shutil.which("chromium")}
            wanted = {"browserName": "chrome", "goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
            # As when the owner accepts the warning about a paired dashboard's self-signed certificate.
            wanted["acceptInsecureCerts"] = True
            wanted["timeouts"] = {"script": wait_s * 1000}
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=START_TIMEOUT_S + wait_s, trust_env=False) as client:
                made = client.post("/session", json={"capabilities": {"alwaysMatch": wanted}}).json()["value"]
                assert "sessionId" in made, made
                try:
                    yield Browser(client, made["sessionId"])
                finally:
                    client.delete(f"/session/{made['sessionId']}")
        finally:
            process.terminate()
            process.wait()


def _port(process: subprocess.Popen[str]) -> int:
    assert process.stdout is not None
    for line in process.stdout:
        if "started successfully on port" in line:
            return int(line.rstrip().rstrip(".").rpartition(" ")[2])
    raise AssertionError("the driver ended before it listened")
