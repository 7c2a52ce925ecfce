"""Planning the schools and their classes."""

import datetime as dt
from collections.abc import Iterator
from dataclasses import replace

from usability.models import Classroom
from usability.roster.parse import Class, Issue, RosterError
from usability.roster.plan import ClassRow, Ending, SchoolRow
from usability.roster.planner.draft import TAKEN, Draft, is_past, record_comparison


def plan_schools(draft: Draft) -> None:
    """Plan the schools in the file. A deleted one stays, but loses its classes."""
    for org in draft.roster.orgs.rows.values():
        # A deleted row may omit its type.
        if org.kind != "school" and not (org.is_deleted and org.sourced_id in draft.schools):
            continue
        if org.is_deleted:
            draft.gone_schools.add(org.sourced_id)
            draft.skip("orgs.csv", org, "an import never deletes a school; its classes are archived")
            continue
        draft.school_ids.add(org.sourced_id)
        row, stored = SchoolRow(org.sourced_id, org.name), draft.schools.get(org.sourced_id)
        if stored is None:
            draft.plan.schools.added.append(row)
        else:
            record_comparison(draft.plan.schools, stored.pk, row, {"name": stored.name != row.name})


def plan_classes(draft: Draft) -> None:
    """Plan the classes in the file, and archive those that have dropped out of the roster."""
    table = draft.roster.classes
    staying_archived = _staying_archived(draft) if table.mode == "delta" else set()
    for row in table.rows.values():
        if row.is_deleted:
            _end_class(draft, row.sourced_id, "the class is deleted")
        elif row.school in draft.gone_schools:
            _end_class(draft, row.sourced_id, "the school is deleted")
        elif _is_over(draft, row):
            _end_class(draft, row.sourced_id, "all terms of the class are over")
        elif row.school not in draft.school_ids:
            draft.report_orphan("classes.csv", row, f"no school has the sourcedId {row.school}")
            # The class's school is unknown, so any stored class is left unchanged.
        elif row.sourced_id in staying_archived:
            why = "stays archived: the delta lacks its terms and enrols nobody in it"
            draft.skip("classes.csv", row, why, "class")
        else:
            _report_unknown_terms(draft, row)
            _plan_class(draft, row)
    fully_listed = draft.gone_schools | (draft.scope if table.mode == "bulk" else set())
    for key, stored in draft.classes.items():
        if key in table.rows:
            continue
        if stored.school.sourced_id in fully_listed:
            _end_class(draft, key, "the class is not in the roster any more")
        elif (
            stored.school.sourced_id
            and not stored.is_archived
            and (starts_on := draft.start_of(key)) != stored.starts_on
        ):
            wanted = replace(_as_stored(key, stored), starts_on=starts_on)
            record_comparison(draft.plan.classes, stored.pk, wanted, {"terms": True})
    _report_unused_terms(draft)


def future_class_ends(draft: Draft) -> Iterator[dt.date]:
    """Yield the day on which each active class in the file ends, if the file has the ends of all its terms."""
    for row in draft.roster.classes.rows.values():
        terms = [draft.roster.sessions.rows.get(term) for term in row.terms]
        ends = [term.end_date for term in terms if term and term.end_date and not term.is_deleted]
        is_known = all(term and (term.end_date or term.is_deleted) for term in terms)
        if row.sourced_id in draft.live_classes and ends and is_known:
            yield max(ends)


def _report_unused_terms(draft: Draft) -> None:
    """Report a delta's terms that no class in it has."""
    if draft.roster.sessions.mode != "delta":
        return
    used = {term for row in draft.roster.classes.rows.values() for term in row.terms}
    for term in draft.roster.sessions.rows.values():
        if term.sourced_id not in used:
            why = "the file has no class of this term; import a bulk file to apply its end"
            draft.skip("academicSessions.csv", term, why, "class")


def _staying_archived(draft: Draft) -> set[str]:
    """Return the archived classes that a delta lists but must not restore.

    The delta does not include all their terms, which may therefore be over, and it enrolls nobody in
    them.
    """
    attended = {
        row.classroom
        for row in draft.roster.enrollments.rows.values()
        if not row.is_deleted and not is_past(row.end_date, draft.today_in(row.classroom))
    }
    archived = {key for key, stored in draft.classes.items() if stored.is_archived}
    terms = draft.roster.sessions.rows.keys()
    lacking_terms = {key for key, row in draft.roster.classes.rows.items() if not terms >= set(row.terms)}
    return (archived & lacking_terms) - attended


def _report_unknown_terms(draft: Draft, row: Class) -> None:
    """Report the class's terms that the file should have, but lacks. Only a bulk file lists all terms."""
    terms = draft.roster.sessions
    if terms.mode == "bulk" and (unknown := [term for term in row.terms if term not in terms.rows]):
        why = f"no term has the sourcedId {' or '.join(unknown)}, so the class is imported without a start or an end"
        draft.skip("classes.csv", row, why, "class")


def _plan_class(draft: Draft, row: Class) -> None:
    stored = draft.classes.get(row.sourced_id)
    course = draft.roster.courses.rows.get(row.course)
    subject = row.subject or (course.subject if course else "") or (stored.subject if stored else "")
    wanted = ClassRow(
        row.sourced_id,
        row.school,
        row.title,
        subject,
        ",".join(sorted(row.terms)),
        draft.start_of(row.sourced_id),
    )
    draft.live_classes.add(row.sourced_id)
    if stored is None:
        draft.plan.classes.added.append(wanted)
        return
    school = stored.school.sourced_id
    if school and school not in draft.named_schools | draft.gone_schools and stored.name != row.title:
        raise RosterError([Issue("classes.csv", row.line, "sourcedId", TAKEN.format("class"))])
    differs = {
        "school": stored.school.sourced_id != row.school,
        "name": stored.name != row.title,
        "subject": stored.subject != subject,
        "terms": (stored.term_ids, stored.starts_on) != (wanted.term_ids, wanted.starts_on),
        "is_archived": stored.is_archived,
    }
    record_comparison(draft.plan.classes, stored.pk, wanted, differs)


def _end_class(draft: Draft, sourced_id: str, reason: str) -> None:
    draft.gone_classes[sourced_id] = reason
    draft.live_classes.discard(sourced_id)
    stored = draft.classes.get(sourced_id)
    if stored is not None and not stored.is_archived:
        draft.plan.classes.ended.append(Ending(stored.pk, _as_stored(sourced_id, stored)))


def _as_stored(sourced_id: str, stored: Classroom) -> ClassRow:
    school = stored.school.sourced_id or ""
    return ClassRow(sourced_id, school, stored.name, stored.subject, stored.term_ids, stored.starts_on)


def _is_over(draft: Draft, row: Class) -> bool:
    terms = [draft.roster.sessions.rows.get(term) for term in row.terms]
    today = draft.today(row.school)
    return bool(terms) and all(
        term is not None and (term.is_deleted or is_past(term.end_date, today)) for term in terms
    )
