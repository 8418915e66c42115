"""The steps of a program, how a seed draws them, and how a failing program is shortened."""

from random import Random

from attrs import evolve, frozen

FEATURES = ("ids", "conflicts", "cancels", "at_once", "lookups", "schedules", "outages", "kills")
"""What a program may leave out. `ids` is the use of a keyed call's id before its task is stored."""

DELAY_SECONDS = 3600
SCHEDULE_CHANGES = ("save", "delete", "disable", "enable")


@frozen
class Submit:
    name: str
    """The variable that gets the result."""
    method: str
    """`submit`, `submit_many`, `submit_on_commit` or `queue.submit`."""
    values: tuple
    options: dict
    depends_on: tuple
    reads_id: bool

    @property
    def names(self):
        if self.method != "submit_many":
            return (self.name,)
        return tuple(f"{self.name}[{number}]" for number in range(len(self.values)))

    @property
    def key(self):
        """The key by which this call may be a duplicate, or conflict."""
        return self.options.get("unique") or self.options.get("idempotency_key")

    @property
    def has_any_key(self):
        return bool(self.key or self.options.get("order_key"))

    def __str__(self):
        options = [f"{name}={value!r}" for name, value in self.options.items()]
        options += [f"depends_on=[{', '.join(self.depends_on)}]"] if self.depends_on else []
        call = f"{self.name} = {self.method}({', '.join([*map(repr, self.values), *options])})"
        return f"{call}; {self.names[0]}.id" if self.reads_id else call


@frozen
class Cancel:
    method: str
    names: tuple
    at_once: bool

    def __str__(self):
        return f"{self.method}({', '.join(self.names)}{', at_once=True' * self.at_once})"


@frozen
class Get:
    name: str
    method = "get"

    def __str__(self):
        return f"get({self.name})"


@frozen
class ScheduleCall:
    method: str
    name: str
    value: int
    missing_ok: bool

    def __str__(self):
        more = {"save": f", {self.value}", "delete": f", missing_ok={self.missing_ok}"}
        return f"schedules.{self.method}({self.name!r}{more.get(self.method, '')})"


@frozen
class Fault:
    """Strikes at a request, counted from the commit or from the start of the relay."""

    kind: str
    """`kill` counts store requests and SQL statements, and `outage` only store requests."""
    number: int
    takes_effect: bool

    def __str__(self):
        return f"{self.kind} {'after' if self.takes_effect else 'before'} request {self.number}"


@frozen
class Block:
    """A transaction or, inside one, a savepoint."""

    steps: tuple
    commits: bool
    fault: Fault | None = None


@frozen
class Outage:
    is_down: bool

    def __str__(self):
        return "the store goes down" if self.is_down else "the store is up"


@frozen
class Relay:
    fault: Fault | None = None

    def __str__(self):
        return f"relay({self.fault or ''})"


def draw(seed, without=()):
    """Return the steps of a program. Few keys and names make its calls meet often."""
    return tuple(_Drawing(seed, set(FEATURES) - set(without)).program())


class _Drawing:
    def __init__(self, seed, features):
        self.random = Random(seed)
        self.features = features
        self.names = []
        self.count = 0
        # A program with only some of the kinds goes deeper into each.
        kinds = ["plain", "many", "unique", "unique", "idempotent", "ordered", "dependent"]
        self.kinds = self.random.sample(kinds, self.random.randint(2, len(kinds)))
        self.schedule_weight = self.random.choice([0, 1, 6])

    def chance(self, probability):
        return self.random.random() < probability

    def program(self):
        for _ in range(self.random.randint(2, 5)):
            if "outages" in self.features and self.chance(0.12):
                yield Outage(is_down=True)
            yield Block(tuple(self.steps(depth=1)), self.chance(0.8), self.fault(0.4))
            if self.chance(0.7):
                yield Outage(is_down=False)
            for _ in range(self.random.randint(0, 2)):
                yield self.call(is_in_transaction=False)
            if self.chance(0.4):
                yield Relay(self.fault(0.35))

    def steps(self, depth):
        for _ in range(self.random.randint(1, 6 if depth == 1 else 3)):
            if depth < 3 and self.chance(0.15):
                yield Block(tuple(self.steps(depth + 1)), self.chance(0.5))
            elif "outages" in self.features and self.chance(0.06):
                yield Outage(self.chance(0.6))
            else:
                yield self.call(is_in_transaction=True)

    def fault(self, probability):
        kinds = [kind for kind in ("kill", "outage") if f"{kind}s" in self.features]
        if not (kinds and self.chance(probability)):
            return None
        number = self.random.randint(1, self.random.choice([3, 8, 24]))
        return Fault(self.random.choice(kinds), number, self.chance(0.5))

    def call(self, *, is_in_transaction):
        weights = {
            self.submit: 6,
            self.cancel: 2 * bool(self.names and "cancels" in self.features),
            self.get: 2 * bool(self.names and "lookups" in self.features),
            self.schedule_call: self.schedule_weight * ("schedules" in self.features),
        }
        [draw_call] = self.random.choices(list(weights), list(weights.values()))
        return draw_call(is_in_transaction)

    def some_names(self, most):
        recent = self.names[-self.random.choice([3, 20]) :]
        return tuple(self.random.sample(recent, min(len(recent), self.random.randint(1, most))))

    def submit(self, is_in_transaction):
        choice = self.random.choice
        self.count += 1
        kind = choice(self.kinds)
        method = choice(
            ["submit"] * 6 + ["queue.submit"] + ["submit_on_commit"] * is_in_transaction
        )
        values = (self.count,)
        options = self.key_options(kind)
        if options.keys() & {"unique", "idempotency_key"}:
            may_differ = "conflicts" in self.features or options.get("on_conflict") == "debounce"
            values = (choice("ab") if may_differ else "a",)
            if "conflicts" not in self.features and "unique" in options:
                options["unique"] += options["on_conflict"]
        elif kind == "many" or self.chance(0.15):
            method = "submit_many"
            values = tuple(f"{self.count}.{number}" for number in range(choice([1, 2, 3])))
        has_dependencies = kind == "dependent" and method != "queue.submit" and self.names
        depends_on = self.some_names(2) if has_dependencies else ()
        if self.chance(0.25):
            options["delay"] = DELAY_SECONDS
        step = Submit(f"t{self.count}", method, values, options, depends_on, self.chance(0.5))
        self.names += step.names
        return step

    def key_options(self, kind):
        number = self.random.choice("112")
        if kind == "unique":
            on_conflict = self.random.choice(["raise", "raise", "return", "replace", "debounce"])
            return {"unique": f"u{number}", "on_conflict": on_conflict}
        if kind == "idempotent":
            return {"idempotency_key": f"i{number}"}
        if kind == "ordered":
            once = {"idempotency_key": f"o{number}i"} if self.chance(0.25) else {}
            return {"order_key": f"o{number}", **once}
        return {}

    def cancel(self, is_in_transaction):
        at_once = is_in_transaction and "at_once" in self.features and self.chance(0.2)
        if self.chance(0.3):
            return Cancel("cancel_many", self.some_names(3), at_once)
        return Cancel("cancel", self.some_names(1), at_once)

    def get(self, _is_in_transaction):
        return Get(*self.some_names(1))

    def schedule_call(self, _is_in_transaction):
        self.count += 1
        method = self.random.choice([*SCHEDULE_CHANGES, "save", "get"])
        return ScheduleCall(method, self.random.choice("ssz"), self.count, self.chance(0.5))


def shorten(steps, still_fails):
    """Leave out steps and faults for as long as the program fails."""
    while shorter := next(filter(still_fails, _shorter(steps)), None):
        steps = shorter
    return steps


def _shorter(steps):
    for place in reversed(range(len(steps))):
        yield steps[:place] + steps[place + 1 :]
    for place, step in enumerate(steps):
        simpler = [evolve(step, fault=None)] if getattr(step, "fault", None) else []
        if isinstance(step, Block):
            simpler += [evolve(step, steps=each) for each in _shorter(step.steps)]
        for each in simpler:
            yield (*steps[:place], each, *steps[place + 1 :])
