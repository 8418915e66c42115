"""What the trial of a bucket has found, and how that is shown."""

from contextlib import suppress

from attrs import define, field


def say(text: str) -> None:
    """Print a line. Ctrl-C also ends a `tee` behind us, which must not stop the cleanup."""
    with suppress(OSError):
        print(text, flush=True)


@define
class Result:
    """The findings, as pieces of sentences."""

    failures: list[str] = field(factory=list)
    gaps: list[str] = field(factory=list)
    """What only pruning needs, and the store lacks."""
    latencies: list[str] = field(factory=list)
    requests: list[str] = field(factory=list)

    def verdict(self) -> str:
        """Say whether buquet can run on the store."""
        if self.failures:
            return f"fails: {'; '.join(self.failures)}"
        if self.gaps:
            return f"runs tasks correctly, but can't be pruned: it lacks {' and '.join(self.gaps)}"
        return "passes conformance, races and the soak"

    def summary(self) -> str:
        """Return the findings as lines, and as a row for the table of stores."""
        parts = {
            "Verdict": self.verdict(),
            "Median latency (and slowest)": ", ".join(self.latencies),
            "Requests a task": "; ".join(self.requests),
        }
        lines = [f"{name}: {text}." for name, text in parts.items() if text]
        cell = " ".join(lines).removeprefix("Verdict: ").removesuffix(".").replace("|", r"\|")
        row = f"| NAME AND VERSION | {cell} |"
        return "\n".join([*lines, "", "For the table of stores in docs/s3.md:", row])
