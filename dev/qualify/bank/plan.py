"""What a run does. This module needs only the standard library."""

from dataclasses import dataclass
from pathlib import Path

BACKUPS = 100
FAILOVERS = 20
VARIANTS = ["all", "selection", "avro"]


@dataclass(frozen=True)
class Plan:
    klamm: Path
    seed: int
    variants: list[str]
    backups: int
    failovers: int

    def share(self, count: int, variant: str) -> int:
        """Returns a variant's part of `count`."""
        return len(range(self.variants.index(variant), count, len(self.variants)))
