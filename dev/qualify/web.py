"""A gateway, with a sender of signed webhooks and a viewer of their feed. Both reconnect, as Stripe and a browser do."""

import http.client
import json
from contextlib import suppress

from brokers import PATIENCE_S, PREVIOUS_KLAMM, run
from gateways import Gateway, Viewer, check_events, offsets, place, stripe_header
from klamm_nodes import wait_until

TOPIC = "webhooks"
FILE = f"""
receive.payments = {{ topic = "{TOPIC}", verify = "stripe", secret-file = "stripe.secret", key = "$.number" }}
feed.payments = {{ topic = "{TOPIC}", verify = "none" }}
"""
LOST_CONNECTION = (OSError, http.client.HTTPException)


class Web:
    def __init__(self) -> None:
        run("topic", "create", TOPIC)
        self.gateway = Gateway(FILE, "--command-config", "app.client")
        self.gateway.command = [PREVIOUS_KLAMM, *self.gateway.command[1:]]
        self.metrics_address = f"127.0.0.1:{self.gateway.metrics_port}"
        self.sent = 0
        # The bodies that got 200, by the partition and the offset in that response.
        self.acknowledged: dict[tuple[int, int], str] = {}
        self.viewer: Viewer | None = None
        # The type, the data and the ID of each event.
        self.events: list[tuple[str, str, str]] = []

    def send(self) -> None:
        body = json.dumps({"number": self.sent})
        self.sent += 1
        with suppress(*LOST_CONNECTION):
            response = self.gateway.post("/payments", body, stripe_header(body.encode()))
            if response.status != 503:
                assert self.acknowledged.setdefault(place(response), body) == body, f"{response.json} is used twice"

    def view(self) -> None:
        """Receives one event or comment, or loses the connection."""
        event = None
        with suppress(*LOST_CONNECTION):
            self.viewer = self.viewer or Viewer(self.gateway.port, "/payments", self._last_id())
            event = self.viewer.next_event()
        if event is None:
            self.viewer = None
        elif event[0]:
            self.events.append(event)

    def check(self, stored: dict[tuple[int, int], str]) -> str:
        lost = [at for at, body in self.acknowledged.items() if stored.get(at) != body]
        assert not lost, f"{len(lost)} webhooks got 200 but are not stored, such as {lost[:3]}"

        def has_seen_all() -> bool:
            ends = offsets(self._last_id())
            is_behind = any(offset >= ends[partition] for partition, offset in stored)
            if is_behind:
                self.view()
            return not is_behind

        wait_until("the viewer has caught up", has_seen_all, PATIENCE_S, 0)
        gaps = check_events(self.events, stored)
        return f"{len(self.acknowledged)} of {self.sent} webhooks got 200 and are stored; their viewer had {gaps} gaps"

    def _last_id(self) -> str | None:
        return self.events[-1][2] if self.events else None
