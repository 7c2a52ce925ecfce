"""Known weaknesses of plain pysyncobj and of the predecessor system, and the tests that guard against them.

The tables describe each failure and name what would fail if it occurred here. This file checks only that the
named tests exist and that `docs/consensus.md` lists the weaknesses of the first table.
"""

import ast
import functools
import re
from pathlib import Path

import pytest

from tests.log.directed import DIRECTED
from tests.log.mutations import MUTATIONS

ROOT = Path(__file__).parents[2]
HISTORY = "log/test_simulation.py::test_scripted_history_keeps_all_guarantees"
CAUGHT = "log/test_simulation.py::test_simulation_catches_the_mutation"
SEEDS = "log/test_simulation.py::test_random_faults_lose_no_acknowledged_write_and_members_agree"

OF_PYSYNCOBJ: dict[str, tuple[str, ...]] = {
    "the journal is thrown away around compaction": (
        f"{HISTORY}[compaction_window]",
        f"{CAUGHT}[clear_tail]",
    ),
    "an answer does not say of which term it is": (
        f"{HISTORY}[stale_acknowledgement]",
        f"{CAUGHT}[stale_answer]",
    ),
    "a follower cuts what it has acknowledged": (
        f"{HISTORY}[new_leader_resends]",
        f"{HISTORY}[answer_rolls_back]",
        f"{CAUGHT}[cut_always]",
        "log/test_refusals.py::test_duplicate_entries_are_neither_truncated_nor_rewritten",
    ),
    "several changes of membership at once make majorities that do not meet": (
        f"{HISTORY}[changes_at_once]",
        f"{HISTORY}[two_changes_raced]",
        f"{CAUGHT}[two_changes_at_once]",
        f"{CAUGHT}[change_before_own_entry]",
    ),
    "a snapshot's chunk commits the receiver's own tail": (
        f"{HISTORY}[chunk_commits]",
        f"{CAUGHT}[trust_chunk_commit]",
    ),
    "a snapshot that did not load is acknowledged": (
        "log/test_refusals.py::test_damaged_snapshot_is_neither_installed_nor_acknowledged",
        "log/test_snapshot.py::test_out_of_order_chunk_is_ignored",
    ),
    "term and vote are written but not synced": (
        f"{HISTORY}[second_vote]",
        f"{CAUGHT}[forget_vote]",
        f"{CAUGHT}[forget_term]",
    ),
    "the journal is never synced": (
        f"{HISTORY}[power_lost_after_answer]",
        f"{CAUGHT}[skip_sync]",
        f"{CAUGHT}[answer_before_sync]",
        "log/test_member.py::test_proposal_is_not_acknowledged_before_its_fsync",
        "log/test_journal.py::test_real_directory_syncs_the_file_and_then_the_changed_names",
    ),
    "there is no checksum and no rule for torn writes": (
        "log/test_journal.py::test_bit_flip_before_the_last_batch_is_refused_with_its_offset",
        "log/test_journal.py::test_journal_truncated_at_any_byte_recovers_its_complete_batches",
        f"{CAUGHT}[ignore_crc]",
    ),
    "a stored commit index can exceed the log": (
        "log/test_journal.py::test_power_loss_at_any_point_recovers_the_last_synced_or_attempted_state",
        f"{CAUGHT}[commit_alone]",
    ),
    "a journal without a snapshot file loses the state": (
        "log/test_member.py::test_member_restarts_from_a_snapshot_and_the_entries_after_it",
        "log/test_snapshot.py::test_member_refuses_to_start_if_no_intact_snapshot_reaches_its_journal",
    ),
    "whatever a stranger sends is unpickled, and a peer is whoever says so": (
        "log/test_transport.py::test_pickle_bomb_is_refused_without_being_unpickled",
        "log/test_transport.py::test_peer_with_a_wrong_secret_is_refused_and_counted",
        "log/test_refusals.py::test_entry_kinds_that_pysyncobj_would_unpickle_are_no_ops",
        "log/test_pinned.py::test_coordination_imports_no_pickle_like_module",
    ),
    "with a password messages can be replayed": (
        "log/test_handshake.py::test_replayed_sealed_frame_is_refused",
        "log/test_handshake.py::test_replayed_handshake_is_refused",
        "log/test_handshake.py::test_frame_from_another_session_is_refused",
    ),
    "the numbers of methods follow their sorted names": (
        "machine/test_codec.py::test_golden_log_replays_to_the_golden_bytes",
    ),
    "an exception in the machine or in a callback stops the member or applies twice": (
        "machine/test_machine.py::test_arbitrary_bytes_yield_outcomes_and_change_nothing",
        "log/test_member.py::test_exception_in_a_callback_does_not_stop_the_member",
        f"{CAUGHT}[apply_twice]",
    ),
    "callbacks never come": (
        "log/test_member.py::test_stop_is_idempotent_and_settles_every_pending_proposal",
        "log/test_member.py::test_proposal_that_is_never_answered_times_out_as_unknown",
        f"{HISTORY}[replaced_entry]",
    ),
    "idle links die, so that the first election fails": (
        "log/test_transport.py::test_idle_links_stay_open_and_a_silent_peer_is_disconnected",
    ),
    "a member that returns or was stalled starts a needless election": (
        "log/test_refusals.py::test_follower_with_a_live_leader_grants_no_vote_or_pre_vote",
        "log/test_cluster.py::test_paused_leader_is_replaced_and_follows_once_resumed",
        "log/test_step.py::test_stall_of_the_whole_cluster_triggers_no_election",
    ),
    "a lost vote is not repeated": (
        "log/test_refusals.py::test_repeated_vote_request_is_granted_only_to_the_same_candidate",
    ),
    "a deposed leader goes on believing and reads are stale": (
        f"{HISTORY}[deposed_leader_reads]",
        f"{CAUGHT}[read_without_round]",
        "log/test_refusals.py::test_append_entries_from_a_deposed_leader_is_rejected",
        "log/test_step.py::test_leader_steps_down_when_it_hears_from_no_majority",
    ),
    "membership is forgotten at a restart and added members vote at once": (
        f"{HISTORY}[grown_then_restarted]",
        f"{HISTORY}[learners_alone]",
        f"{HISTORY}[members_in_a_snapshot]",
        f"{CAUGHT}[forget_members_at_restart]",
        f"{CAUGHT}[count_learners]",
    ),
    "a removed member is not told and disturbs the others": (
        f"{HISTORY}[removed_member_campaigns]",
        f"{CAUGHT}[hear_strangers]",
    ),
    "anybody may observe the whole log": (
        "log/test_refusals.py::test_messages_before_the_greeting_are_ignored",
    ),
    "a dump stalls the tick and takes all entries a laggard needs": (
        "machine/test_machine.py::test_incremental_snapshot_is_unaffected_by_concurrent_commands",
        "log/test_member.py::test_member_commits_while_its_snapshot_is_being_encoded",
        f"{SEEDS}",
    ),
    "entries near the size of a batch are cut by wrong arithmetic": (
        "log/test_transport.py::test_frame_near_the_size_limit_is_delivered",
        "log/test_member.py::test_payload_over_the_size_limit_is_not_applied",
    ),
    "late data of a replaced connection is delivered, buffers have no bound": (
        "log/test_transport.py::test_new_connection_from_a_peer_replaces_its_old_one",
        "log/test_transport.py::test_peer_that_does_not_read_is_dropped_when_the_send_buffer_fills",
        "log/test_transport.py::test_oversized_frame_is_refused_by_its_length_prefix",
        "log/test_transport.py::test_member_accepts_connections_again_after_running_out_of_descriptors",
    ),
    "refusals chase each other, and a member never catches up": (
        "log/test_refusals.py::test_append_rejections_all_give_the_same_next_index_hint",
        f"{SEEDS}",
    ),
    "the journal's file grows for ever, and a full disk kills the process": (
        "log/test_journal.py::test_compaction_deletes_only_a_prefix_of_the_segments",
        "log/test_disk_full.py::test_cluster_stays_available_while_one_real_disk_is_full",
    ),
}

OF_THE_PREDECESSOR: dict[str, tuple[str, ...]] = {
    "the documented defaults do not start": (
        "house/test_up.py::test_up_starts_fresh_recovers_from_kill_9_and_stops_cleanly",
        "house/test_env.py::test_an_empty_environment_gives_the_specified_defaults",
    ),
    "the advertised address is not used": (
        "coordination/test_cluster_members.py::test_members_are_listed_with_their_advertised_addresses",
        "log/test_founding.py::test_member_restarted_on_another_port_is_found_at_its_new_address",
    ),
    "every server gets the same address, three form no cluster": (
        "coordination/test_node_start.py::test_static_members_are_parsed_into_ids_and_addresses",
        "log/test_founding.py::test_founding_a_cluster_waits_for_all_founders",
    ),
    "ids follow the position in the list, IPv6 is refused, a bad port becomes 0": (
        "coordination/test_node_start.py::test_static_members_are_parsed_into_ids_and_addresses",
        "house/test_env.py::test_split_address_returns_an_unbracketed_host_and_a_port",
        "house/test_env.py::test_malformed_host_port_setting_is_rejected",
    ),
    "discovery by DNS looks nothing up, and a changed address goes unnoticed": (
        "coordination/test_cluster_discovery.py::test_srv_records_resolve_to_members_with_their_ports",
        "log/test_founding.py::test_member_restarted_on_another_port_is_found_at_its_new_address",
    ),
    "a node is not in its own configuration": (
        "coordination/test_node_start.py::test_node_missing_from_its_member_list_does_not_start",
    ),
    "a node that has begun once fails at its restart": (
        "log/test_founding.py::test_majority_is_enough_to_restart_a_founded_cluster",
    ),
    "the machine's answer is not read": (
        "log/test_member.py::test_propose_returns_the_machines_result_and_calls_the_applied_hook",
    ),
    "a time-out is reported as a failure": (
        "coordination/test_node_client.py::test_one_unknown_attempt_makes_the_outcome_unknown_at_the_deadline",
    ),
    "a follower refuses writes": (
        "log/test_cluster.py::test_every_member_accepts_writes_and_all_apply_them_in_the_same_order",
    ),
    "one bad command kills the cluster for ever": (
        "machine/test_machine.py::test_arbitrary_bytes_yield_outcomes_and_change_nothing",
    ),
    "no snapshot ever succeeds": ("log/test_snapshot.py::test_snapshot_survives_encode_and_decode",),
    "a snapshot is torn by what is applied meanwhile": (
        "machine/test_machine.py::test_incremental_snapshot_is_unaffected_by_concurrent_commands",
    ),
    "a dead owner's lock is held for ever": (
        "coordination/test_live_locks.py::test_expired_lock_passes_to_the_waiter",
    ),
    "a heartbeat changes the status": (
        "coordination/test_live_sessions.py::test_heartbeat_renews_the_lease_and_keeps_a_paused_status",
    ),
    "two processes under one name replace each other": (
        "coordination/test_live_sessions.py::test_live_session_name_is_refused_without_its_token_and_resumed_with_it",
    ),
    "freed tasks are requeued by nobody, locks of the dead stay": (
        "coordination/test_live_sessions.py::test_failing_a_session_requeues_its_tasks_as_retries_and_frees_its_locks",
    ),
    "commands carry no version": ("machine/test_codec.py::test_golden_log_replays_to_the_golden_bytes",),
    "the leader is kept when it is lost": (
        "log/test_cluster.py::test_member_without_a_quorum_serves_neither_writes_nor_linearizable_reads",
    ),
    "a second stop fails and files stay open": (
        "log/test_member.py::test_stop_is_idempotent_and_settles_every_pending_proposal",
    ),
    "bad settings become defaults": (
        "house/test_env.py::test_invalid_value_error_names_the_variable_and_allowed_values",
    ),
    "variables are documented and never read": (
        "house/test_env.py::test_every_specified_variable_is_declared",
        "log/test_founding.py::test_empty_directory_that_may_not_found_waits_to_be_added",
        "coordination/test_cluster_discovery.py::test_srv_records_resolve_to_members_with_their_ports",
    ),
    "restore and compaction are stubs": (
        "coordination/test_cluster_command.py::test_restored_backup_keeps_leases_tasks_and_locks",
        "coordination/test_cluster_members.py::test_snapshot_command_makes_every_node_take_a_snapshot",
    ),
    "peers speak without authentication": (
        "log/test_transport.py::test_peer_with_a_wrong_secret_is_refused_and_counted",
    ),
    "processes judge liveness by clocks of their own": (
        "coordination/test_cluster_time.py::test_wall_clock_jumps_of_hours_change_no_deadline",
        "coordination/test_cluster_time.py::test_leader_whose_wall_clock_jumps_by_hours_keeps_logical_time_at_its_pace",
        "coordination/test_cluster_time.py::test_leader_paused_for_longer_than_a_lease_expires_no_healthy_session",
    ),
    "an assignment replaces another, whatever the session has": (
        "coordination/test_live_tasks.py::test_exactly_one_of_several_concurrent_claims_wins_the_task",
        "coordination/test_live_tasks.py::test_claim_needs_spare_capacity_and_a_valid_lease",
    ),
    "anybody completes anything": (
        "coordination/test_live_tasks.py::test_complete_requires_the_current_token_and_is_idempotent",
        f"{CAUGHT}[accept_stale_token]",
    ),
    "the queue is kept outside the log": (
        "coordination/test_live_tasks.py::test_task_rejected_by_the_state_machine_leaves_no_row",
        "coordination/test_projection.py::test_projecting_events_and_reconciling_from_state_give_the_same_rows",
    ),
    "each heartbeat is an entry of the log": (
        "coordination/test_proposer.py::test_steady_heartbeats_are_rate_limited_into_shared_entries",
    ),
    "the first health check never ends": (
        "house/test_health.py::test_readyz_is_200_with_database_broker_and_leader",
    ),
    "the term that is shown is the applied index": (
        "log/test_member.py::test_status_reports_term_and_applied_index_separately",
    ),
    "packages do not compile": ("house/test_architecture.py::test_every_module_can_be_imported",),
    "locks have no fencing token": (
        "coordination/test_live_locks.py::test_only_the_holder_can_release_and_the_next_fencing_token_is_greater",
    ),
    "the cluster of the tests has no network": (
        "log/test_cluster.py::test_killing_leaders_under_traffic_loses_no_acknowledged_write",
        "coordination/test_cluster_faults.py::test_no_acknowledged_write_is_lost_or_doubled_when_the_leader_dies_or_hangs",
    ),
}

NAMED = [
    (words, test) for table in (OF_PYSYNCOBJ, OF_THE_PREDECESSOR) for words in table for test in table[words]
]


@functools.cache
def functions_in(path: str) -> set[str]:
    tree = ast.parse((ROOT / "tests" / path).read_text())
    return {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}


@pytest.mark.parametrize(("words", "test"), NAMED, ids=lambda value: value.rpartition("::")[2] or None)
def test_cited_for_a_weakness_exists(words: str, test: str) -> None:
    path, _, name = test.partition("::")
    function, _, case = name.rstrip("]").partition("[")

    assert function in functions_in(path), f"{words}: {test} is gone"
    assert not case or case in (DIRECTED if "history" in function else MUTATIONS), f"{words}: no case {case}"


def test_every_pysyncobj_weakness_is_documented() -> None:
    documented = (ROOT / "docs" / "consensus.md").read_text()

    assert [words for words in OF_PYSYNCOBJ if words not in documented] == []


def test_every_test_cited_in_the_docs_exists() -> None:
    paths = {path.name: str(path.relative_to(ROOT / "tests")) for path in (ROOT / "tests").rglob("test_*.py")}
    pages = [page.read_text() for page in (ROOT / "docs").glob("*.md")]
    tests = [found for page in pages for found in re.findall(r"(test_\w+\.py)::(\w+)", page)]
    messages = [
        found for page in pages for found in re.findall(r"(histor|[Mm]utation)\w* ((?:`\w+`[, and]*)+)", page)
    ]
    cases = [(kind, name) for kind, names in messages for name in re.findall(r"`(\w+)`", names)]

    assert [test for test in tests if test[1] not in functions_in(paths[test[0]])] == []
    assert [case for case in cases if case[1] not in (DIRECTED if case[0] == "histor" else MUTATIONS)] == []
    assert tests
    assert cases
