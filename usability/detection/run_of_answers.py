"""The item and skill that consecutive answers share. A signal that spans several is attributed to none."""

import msgspec

from usability.detection.observations import Observation


class RunOfAnswers(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The item and skill of the latest answer, and how many answers in a row had each."""

    item: str = ""
    skill: str = ""
    on_item: int = 0
    at_skill: int = 0

    def after(self, answer: Observation) -> RunOfAnswers:
        """Return the run after one more answer."""
        on_item = self.on_item if answer.item == self.item else 0
        at_skill = self.at_skill if answer.skill == self.skill else 0
        return RunOfAnswers(answer.item, answer.skill, on_item + 1, at_skill + 1)

    def shared_by(self, latest: int) -> tuple[str, str]:
        """Return the item and skill that the last `latest` answers share, with "" for one that varies."""
        return self.item if self.on_item >= latest else "", self.skill if self.at_skill >= latest else ""
