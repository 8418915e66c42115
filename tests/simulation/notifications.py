"""A simulated notification channel, for the simulation and the fleet."""

from functools import partial

from tests.simulation.engine import current

MALFORMED = ("", "ready/", "ready/0/x_y", "tasks/a.json", "\ufffd" * 50, "ready/" + "9" * 5000)


class Channel:
    """Passes announced keys to those who listen."""

    def __init__(self, engine, latency):
        self.subscriptions = []
        self.deliveries = lambda process, keys: [(0, keys)]
        """Tells what a process receives of a notification: pairs of an extra delay and keys."""
        self._engine = engine
        self._latency = latency

    def subscribe(self, process):
        subscription = Subscription(self, process)
        self.subscriptions.append(subscription)
        return subscription

    def notify(self, keys):
        for subscription in self.subscriptions:
            for delay, received in self.deliveries(subscription.process, keys):
                arrives_at = self._engine.time + self._latency + delay
                self._engine.at(arrives_at, partial(subscription.deliver, received))


class Subscription:
    """Implements buquet's `Subscription`. Unlike a `SimEvent`, it can be woken by the engine."""

    def __init__(self, channel, process):
        self.process = process
        self._channel = channel
        self._keys = []
        self._is_interrupted = False
        self._wake = lambda: None

    def deliver(self, keys):
        self._keys += keys
        self._wake()

    def receive(self, timeout):
        if not (self._keys or self._is_interrupted):
            self._wake = current().wait(self.process.engine.time + timeout)
            current().rest()
        self._is_interrupted = False
        keys, self._keys = self._keys, []
        return keys

    def interrupt(self):
        self._is_interrupted = True
        self.process.engine.at(self.process.engine.time, self._wake)

    def close(self):
        self._channel.subscriptions.remove(self)


def garble(keys):
    """Return what a faulty sender might announce instead of these keys."""
    return [*MALFORMED, *(key[: len(key) // 2] for key in keys), *(f"{key}_x" for key in keys)]
