"""`cluster inspect-journal` on intact, damaged and changing journals."""

from pathlib import Path

import pytest

from coordination.log.disk import DataDirectory
from coordination.log.journal import Journal, JournalDamaged, read_batches
from coordination.machine.codec import encode_batch
from coordination.machine.commands import Batch
from coordination.node.archive import inspected
from tests.coordination.duties import register


def _journal(folder: Path, segment_bytes: int = 400) -> list[Path]:
    disk = DataDirectory(folder)
    journal = Journal(disk, segment_bytes)
    for index in range(1, 40):
        journal.add(b"\0" + encode_batch(Batch(stamp_ms=1, commands=[register(f"s{index}")])), index, 1)
        journal.sync()
    journal.close()
    disk.close()
    return sorted(folder.glob("journal-*"))


def test_inspection_lists_every_entry_of_an_intact_journal(tmp_path):
    _journal(tmp_path)

    lines = list(inspected(tmp_path))

    assert [line.index for line in lines if line.kind == "entry"] == list(range(1, 40))
    assert {line.commands for line in lines if line.kind == "entry"} == {("SessionRegister",)}
    assert not [line for line in lines if line.note]


def test_inspection_reports_a_torn_tail(tmp_path):
    *_, last = _journal(tmp_path, segment_bytes=1 << 20)
    data = last.read_bytes().rstrip(b"\0")
    last.write_bytes(data[:-3])

    lines = list(inspected(tmp_path))

    assert [(line.kind, line.segment) for line in lines if line.note] == [("torn", last.name)]
    assert [line.index for line in lines if line.kind == "entry"] == list(range(1, 39))


def test_inspection_reports_damaged_and_missing_segments_by_name(tmp_path):
    paths = _journal(tmp_path)
    data = bytearray(paths[1].read_bytes())
    data[60] ^= 1
    paths[1].write_bytes(data)
    paths[3].unlink()

    wrong = [(line.kind, line.segment) for line in inspected(tmp_path) if line.note]

    assert wrong == [("damaged", paths[1].name), ("missing", paths[3].name)]


def test_inspection_reports_the_damage_that_stops_a_node_from_starting(tmp_path):
    """The two cases are a misplaced batch and a journal whose first segments are lost."""
    (path,) = _journal(tmp_path / "misplaced", segment_bytes=1 << 20)
    data = path.read_bytes()
    ends = [0] + [records[-1].end for records in read_batches(data)]
    path.write_bytes(data[: ends[20]] + data[ends[30] : ends[31]] + data[ends[21] :])
    *gone, last = _journal(tmp_path / "begun later")
    for path in gone:
        path.unlink()
    last.write_bytes(b"")

    for folder in ("misplaced", "begun later"):
        wrong = [line.kind for line in inspected(tmp_path / folder) if line.note]
        assert wrong == ["damaged"]
        disk = DataDirectory(tmp_path / folder)
        with pytest.raises(JournalDamaged):
            Journal(disk)
        disk.close()


def test_inspection_does_not_modify_the_journal(tmp_path):
    paths = _journal(tmp_path)
    before = [path.read_bytes() for path in paths]

    list(inspected(tmp_path))

    assert [path.read_bytes() for path in paths] == before


def test_inspection_continues_while_the_node_deletes_segments(tmp_path):
    *forgotten, _ = _journal(tmp_path)
    lines = inspected(tmp_path)
    next(lines)

    for path in forgotten:
        path.unlink()

    assert [line.index for line in lines if line.kind == "entry" or line.note] == list(range(1, 40))


def test_segments_compacted_during_inspection_are_not_reported_missing(tmp_path, monkeypatch):
    paths = _journal(tmp_path)
    read = Path.read_bytes

    def after_compaction(path: Path) -> bytes:
        if path == paths[1]:
            for forgotten in paths[:3]:
                forgotten.unlink()
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", after_compaction)
    lines = list(inspected(tmp_path))

    assert {line.segment for line in lines} == {path.name for path in paths[3:]}
    assert not [line for line in lines if line.note]


def test_batches_written_during_inspection_are_not_reported_as_damage(tmp_path, monkeypatch):
    """Twice, the reader sees preallocated zeros that the node fills before the rest of the file is read."""
    (path,) = _journal(tmp_path, segment_bytes=1 << 20)
    data = path.read_bytes()
    ends = [records[-1].end for records in read_batches(data)]
    overtaken = (data[:end] + bytes(50) + data[end + 50 :] for end in (ends[10], ends[20]))
    monkeypatch.setattr(Path, "read_bytes", lambda _: next(overtaken, data))

    assert not [line for line in inspected(tmp_path) if line.note]
