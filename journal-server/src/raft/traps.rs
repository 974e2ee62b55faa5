//! Traps of openraft, and their tests. This module has no code.
//!
//! Each item names a behaviour of openraft that could cause a bug here, our countermeasure, and the
//! test that fails without the countermeasure (or why there is no test). A hint is the committed or
//! applied log id that a frame's header records. A link is a leader's connection to one follower.
//! "The same" refers to the item above.
//!
//! - openraft assumes that every earlier append is durable when `save_vote` returns.
//!   - Votes and entries are written in order to the same log, and `save_vote` waits for the sync
//!     (`raft/log_store.rs`).
//!   - Test: `after_any_crash_the_log_equals_a_prefix_of_the_calls`.
//! - If the applied id is beyond the end of the durable log, openraft purges the log.
//!   - Hints whose exact id is not in the log are dropped (`log/src/recover/mod.rs`).
//!   - Test: the same, and `openrafts_own_storage_suite_passes_on_segments`.
//! - If the commit hint is beyond the end of the log, openraft fails to start.
//!   - The same.
//!   - Test: the same.
//! - openraft asks the log for one "key log id" per term, and expects the *last* id of the term,
//!   not the first.
//!   - `get_key_log_ids` returns the last id of each term.
//!   - Test: `openrafts_own_storage_suite_passes_on_segments` (it found this).
//! - Appends must not complete out of order, and one completion per append is expensive.
//!   - One write batch is written and synced at a time, and only its newest append is reported as
//!     complete, which openraft takes to cover all earlier appends.
//!   - Test: `one_sync_answers_its_newest_append`, crash cases.
//! - A failed sync must never be retried.
//!   - The writer fails for good (`log/src/write/mod.rs`).
//!   - Test: `retrying_a_failed_sync_is_found`.
//! - The default `stream_append` keeps one request in flight.
//!   - A pipelined stream of our own, with four in flight (`raft/network.rs`).
//!   - Test: `requests_in_flight_are_bounded`.
//! - A lost reply blocks a stream forever.
//!   - The stream is closed if entries in flight get no reply for ten seconds.
//!   - Test: `a_stream_without_answers_is_closed`.
//! - The connection of an abandoned stream still polls for requests.
//!   - The stream of requests is ended together with the stream of replies (`raft/network.rs`).
//!   - Test: `an_abandoned_stream_reads_no_more_entries`,
//!     `a_stream_that_fails_reads_no_more_entries`.
//! - A leader uses a follower's new address only once a change of members has begun, and a new
//!   leader begins none before it has reached a majority.
//!   - A link looks up the address at every call (`raft/network.rs`).
//!   - Test: `the_leader_uses_the_new_address_of_a_follower`.
//! - openraft reports only new commits, so after a restart an idle group does not know what is
//!   committed.
//!   - At startup the commit position is taken from the recovered log (`raft/state_machine.rs`).
//!   - Test: `a_restarted_follower_knows_the_tail_of_an_idle_journal`.
//! - A follower derives who leads from its own vote, and that leader may be long gone.
//!   - A follower counts as ready only if it has also heard from that leader recently
//!     (`raft/leader_contact.rs`).
//!   - Test: `a_follower_without_leader_contact_is_not_ready`.
//! - The network calls for pre-votes and leadership transfers do nothing by default.
//!   - Both are implemented.
//!   - Test: `a_follower_behind_a_trim_gets_a_snapshot` (without pre-vote, the follower would
//!     depose the leader), `a_planned_transfer_fails_no_append`.
//! - The answer to a heartbeat waits while the follower saves its vote, so a new leader on slow
//!   disks would lose its lease. It does not wait for other syncs, so a hung disk would look well.
//!   - A follower that waits for its disk answers `Heard` (`raft/ingress.rs`).
//!   - Test: `a_stalled_disk_hears_its_leader_and_acknowledges_nothing`; the slow worlds, which
//!     find the planted bug `ShortHeartbeatDeadline`.
//! - The longest election timeout is also the lease, so a long lease would delay the first leader
//!   and the retry after a split vote.
//!   - openraft's timer is off, and our own calls the elections (`raft/election_timer.rs`).
//!   - Test: `openraft_settings_with_unsuitable_defaults_are_set`,
//!     `an_election_succeeds_with_slow_disks`.
//! - openraft opens a stream for every heartbeat.
//!   - All heartbeats of all groups share one control stream per peer (`raft/peers.rs`).
//!   - Test: `the_heartbeats_of_all_groups_share_one_stream`.
//! - A leader without a quorum does not step down.
//!   - The leader ends its clients' append streams when no majority has answered for one lease
//!     (`journal/leadership.rs`).
//!   - Test: `a_leader_cut_off_from_its_followers_is_replaced`.
//! - A new leader does not know the tail.
//!   - The leader serves only after its first entry is committed (`journal/leadership.rs`).
//!   - Test: `a_killed_leader_loses_no_acknowledged_entry`.
//! - A proposal that openraft discards without a result may still be committed.
//!   - The append is answered `Unknown` (`raft/responder.rs`).
//!   - Test: `a_killed_leader_loses_no_acknowledged_entry`.
//! - A wiped voter can elect a leader that lacks committed entries.
//!   - Each new data directory gets a new random node id, and every call names the id that it is
//!     meant for, so a wiped node cannot answer in place of the old voter.
//!   - Test: `a_wiped_voter_restarts_with_its_old_flags`,
//!     `a_wiped_node_is_a_new_node_and_must_be_added_again`.
//! - openraft does not notice when a follower's log is shorter than what the follower acknowledged.
//!   - When a stream opens, the leader compares the follower's log end with those acknowledgements,
//!     and quarantines a follower that has lost entries (`raft/network.rs`).
//!   - Test: `a_follower_restored_from_an_old_backup`.
//! - A node that has lost acknowledged entries still votes, and can help to elect a leader that
//!   lacks those entries.
//!   - A quarantined node takes no part in elections (`raft/quarantine.rs`).
//!   - Test: `a_node_that_lost_acknowledged_entries_does_not_vote`,
//!     `a_quarantined_node_neither_votes_nor_gets_votes`.
//! - A node that replays a log from its beginning adopts each past membership in turn, and if it is
//!   the only member in one of them, it can elect itself.
//!   - A group's first membership already holds all its initial members, which are named when the
//!     group is created; a node with an empty data directory has a new id, which no past membership
//!     contains.
//!   - Test: `a_wiped_voter_restarts_with_its_old_flags`,
//!     `a_new_journal_does_not_wait_for_a_member_change`.
//! - A follower applies entries and shows them to readers before it has synced them itself, so
//!   after a crash its log may lack them.
//!   - These entries are committed, so they never change; a reader that asks for positions beyond
//!     the follower's log waits.
//!   - Test: random worlds, which check that all readers always see the same at a position.
//! - Entries without an outcome pile up while a majority is slow, because openraft bounds only its
//!   message queue.
//!   - Each append stream, and each node, has a limit of bytes in flight; at the limit the node
//!     stops reading appends (`journal/append.rs`).
//!   - Test: `streams_continue_after_a_full_inflight_budget`.
//! - Between two completions of the disk openraft sleeps for a microsecond, which a timer turns
//!   into a millisecond.
//!   - A very short sleep first yields a few times, which usually takes long enough, and only then
//!     uses a timer (`raft/runtime.rs`).
//!   - Test: `no_sleep_ends_before_its_deadline`; none for the delay itself, because it costs a
//!     millisecond, not correctness.
//! - openraft's own random tests do not cover the kind of log id that we use (`leader_id_std`: a
//!   term has one leader).
//!   - We run our own simulation.
//!   - Test: random worlds, where a term with two leaders is a failure.
//! - While a follower installs a snapshot, its log looks shorter than it is, so the leader could
//!   conclude that the follower has lost entries.
//!   - The follower reports the log end that would survive a crash, not the effect of writes that
//!     are still queued (`log/src/log.rs`).
//!   - Test: `a_follower_behind_a_trim_gets_a_snapshot`.
//! - After a new leader truncates a follower's log, the old leader may conclude that the follower
//!   has lost entries.
//!   - The follower reports its term together with its log end; a later term tells the old leader
//!     that the shorter log may be due to a truncation.
//!   - Test: `a_truncation_by_a_later_leader_is_no_loss`.
//! - A failed truncation or append does not stop Raft by itself.
//!   - The log store returns the failure, and reports no progress (`raft/log_store.rs`).
//!   - Test: `a_failed_log_commits_no_entry`.
//! - If a follower's log ends below a snapshot's position, with entries of a later term than the
//!   snapshot's, openraft hits an assertion instead of installing the snapshot.
//!   - The follower first removes those entries, by passing openraft an empty append request that
//!     conflicts with them (`raft/ingress.rs`).
//!   - Test: `a_snapshot_replaces_entries_of_a_deposed_leader`, random worlds.
//! - Only openraft's election timer ends a transfer that fails, and only after seconds. Until then
//!   the leader takes no entries.
//!   - If the successor has not taken over after a heartbeat interval, the leader asks the other
//!     voters to take over (`journal/mod.rs`).
//!   - That timer is on while a node leads, for the case that no other voter can
//!     (`raft/election_timer.rs`).
//!   - Tests: `another_voter_takes_over_from_a_silent_successor`,
//!     `a_transfer_that_no_node_completes_ends`.
//! - A follower begins an election only after the leader's lease and an election timeout, even if
//!   the leader is dead.
//!   - The followers poll each other, and one of them transfers the leadership to itself
//!     (`raft/suspicion.rs`).
//!   - Test: `followers_replace_a_leader_that_is_gone_at_once`.
//! - `handle_transfer_leader` turns the lease off until the vote changes, and heartbeats do not
//!   turn it on again. If every follower that suspects its leader made that call, two unrelated
//!   hiccups would leave the leader unprotected.
//!   - Only the candidate makes the call, after the poll, and its vote changes at once
//!     (`raft/suspicion.rs`).
//!   - Test: `no_minority_deposes_a_leader`.
//! - A leadership transfer fails if the chosen successor is a learner.
//!   - A leader that is being removed transfers its leadership to a voter that stays
//!     (`node/membership.rs`).
//!   - Test: `a_learner_is_not_asked_to_lead`.
//! - A purge waits for the reads of closed replication streams, but the install of a snapshot does
//!   not, and it purges our log.
//!   - A read of purged entries returns an empty list instead of an error (`raft/log_store.rs`).
//!   - Test: `reading_purged_entries_is_no_disk_error`.
//! - An error of a log read stops Raft.
//!   - A read that finds damage waits for the repair (`raft/reading.rs`).
//!   - Test: `damage_found_by_a_reader_is_repaired_before_it_is_served`.
//! - A group does not leave a joint configuration by itself.
//!   - While the catalogue records a membership change, each leader checks its group five times a
//!     second, and proposes the next step of the change (`node/membership.rs`). The catalogue's
//!     group stays in one until the other groups have changed (`state/members.rs`).
//!   - Test: `a_joint_configuration_left_half_way_is_finished_first`.
//! - By default a snapshot is made at the applied id, so the purge that follows it would remove
//!   entries that clients may still read.
//!   - Snapshots are made at the last trimmed position (`raft/state_machine.rs`).
//!   - Test: `a_follower_behind_a_trim_gets_a_snapshot`, random worlds.
//! - openraft's watch channel for metrics lags, and wakes every waiter.
//!   - We do not use that channel to learn of commits; we use openraft's call of `save_committed`
//!     (`raft/progress.rs`).
//!   - Test: `a_commit_is_readable_before_it_is_applied`.
//! - openraft hands a commit to its replication tasks before it calls `save_committed`, and may
//!   yield in between. A follower could then deliver an entry that the leader's next tail check
//!   misses.
//!   - A link sends no commit above the leader's own tail (`raft/network.rs`).
//!   - Test: `no_follower_learns_of_a_commit_before_the_leaders_readers`. The model shows the harm:
//!     `a_commit_that_followers_learn_first_is_stale`.
//! - Tail checks take the voters from openraft's metrics, which lag. A majority of the voters of
//!   two steps ago may have no node in common with the majority that elects the next leader.
//!   - Such a check is refused (`raft/notices.rs`).
//!   - Test: `voters_that_are_two_steps_old_confirm_no_tail`. The model shows the harm:
//!     `a_lag_of_two_memberships_is_stale`.
//! - When many entries are committed together, apply holds them all in memory; after an election
//!   these may be gigabytes.
//!   - The entries are read in parts, and only their headers are kept (`entries_stream` in
//!     `raft/log_store.rs`).
//!   - Test: `apply_holds_no_body_of_a_clients_entry`.
//! - A leader that receives no replies keeps sending heartbeats, which delay the election of a new
//!   leader. `quorum_loss_probe_interval` would pause them, but also the entries that a returning
//!   follower needs.
//!   - We pause only the heartbeats (`raft/quorum_loss.rs`).
//!   - Test: `a_leader_that_can_only_send_is_replaced`,
//!     `openraft_settings_with_unsuitable_defaults_are_set`.
//! - Such a leader still reopens its replication streams every second, and each request on them
//!   delays the election, too.
//!   - A stream sends requests only after the follower has reported the end of its log, so a leader
//!     that receives no replies sends none (`raft/network.rs`).
//!   - Test: `a_follower_gets_no_entry_before_it_reports_its_log_end`, the same.
//! - A leader's lease from before a restart or a pause does not prove that it still leads.
//!   - No read uses a lease: the leader asks a majority after the read has arrived
//!     (`raft/confirm.rs`).
//!   - Test: `a_majority_without_a_later_vote_confirms_the_leader`; random worlds, where a tail is
//!     above everything acknowledged before; `a_paused_leader_is_replaced_and_resumes_safely`.
//! - Proposals in flight are not answered when the leadership is lost.
//!   - Each append stream gives an outcome for every proposal that it has made, even if the stream
//!     has already stopped taking entries (`journal/append.rs`).
//!   - Test: `an_append_during_a_failed_transfer_is_answered`.
//! - Replication requests are bounded by entries, not by bytes, and by default tonic decodes at
//!   most 4 MiB per message.
//!   - A request holds at most 1 MiB, or a single entry (`limited_get_log_entries`); the nodes'
//!     decoding limit fits the largest entry with its framing (`MESSAGE_BYTES_MAX`).
//!   - Test: `a_replication_request_is_bounded_and_never_empty`,
//!     `the_largest_configurable_entry_round_trips`.
//! - openraft batches only consecutive writes, so if each read sent openraft a message, these
//!   messages would split the writes into small batches.
//!   - Concurrent reads share one request for the tail (`journal/check.rs`; the client does the
//!     same).
//!   - Test: client: `check_tail_shares_requests_sent_after_the_call`; server: none, because
//!     sharing less costs time, not correctness.
//! - Removed nodes go on campaigning.
//!   - A campaign needs pre-votes, and voters refuse them while there is a leader; a removed node
//!     learns of its removal from the others, and redirects clients (`node/mod.rs`).
//!   - Test: `a_removed_node_reports_it_and_redirects_clients`,
//!     `a_cluster_grows_and_shrinks_under_load`.
//! - Entries in flight to a slow follower delay a purge for as long as they are in flight.
//!   - A stream is closed after ten seconds without an answer, which drops its entries in flight
//!     (`raft/network.rs`); a follower that lacks trimmed entries gets a snapshot.
//!   - Test: followers that are away: `a_node_behind_a_trim_gets_a_snapshot`,
//!     `a_follower_behind_a_trim_gets_a_snapshot`; slow followers: none, because the only effect is
//!     that disk space is freed later.
//! - openraft awaits `save_committed` at every commit, so an fsync there would delay every commit.
//!   - `save_committed` writes nothing: the commit hint goes into the next frame's header.
//!   - Test: `a_commit_is_readable_before_it_is_applied` (nothing writes there),
//!     `only_a_vote_waits_for_the_writer`.
//! - A blocking call in `append` delays heartbeats and votes.
//!   - `append` only queues the entries for the writer thread (`raft/log_store.rs`).
//!   - Test: `only_a_vote_waits_for_the_writer`.
//! - A proposed entry waits in a queue, so it is not in the log yet when `write` returns.
//!   - A conditional append sends a request through the same queue before it reads the log
//!     (`journal/condition.rs`).
//!   - Test: `a_queued_entry_of_a_client_that_is_gone_is_a_conflict`.
//! - A new leader answers `LeaseExpired` before a majority has answered it.
//!   - Proposals reach openraft only after the leader's first entry is committed, and by then a
//!     majority has answered (`journal/leadership.rs`); an append that still gets this error is
//!     `Rejected`.
//!   - Test: `a_planned_transfer_fails_no_append`.
//! - If a log was purged but holds no snapshot for the purged part, openraft forces a snapshot of
//!   the applied state.
//!   - Such a log is refused before openraft sees it (`journal/repair/start.rs`,
//!     `raft/state_machine.rs`).
//!   - Test: none: only damage makes such a log.
//! - If the state machine stops applying entries, openraft stops the whole group.
//!   - At an entry above this node's feature level, the state stops changing, but the state machine
//!     goes on consuming entries without any effect (`raft/state_machine.rs`).
//!   - Test: `an_entry_above_the_level_of_every_node`.
//! - Election timeouts are random, which would make a simulation unrepeatable.
//!   - They are drawn from a per-thread random generator, which can be seeded (`raft/runtime.rs`).
//!   - Test: `a_seed_is_deterministic`.
//! - A restarted follower grants its last leader a whole lease, and a restarted leader campaigns
//!   without a pre-vote.
//!   - openraft is not told that this node has won its election (`read_vote` in
//!     `raft/log_store.rs`).
//!   - Test: `a_restarted_follower_votes_at_once_but_not_twice_in_a_term`.
//! - A voter ignores its lease only for a transfer from exactly its own vote, so a second campaign
//!   after a suspicion would wait for the lease.
//!   - A transfer from a later term counts, too (`raft/ingress.rs`).
//!   - Test: `only_a_transfer_from_the_leader_or_a_later_vote_overrides_the_lease`.
//! - openraft's server metrics change at every request of the leader.
//!   - One task passes on only the other changes (`ReplicaStatusWatch`).
//!   - Test: none, because it costs time, not correctness.
//! - openraft reads a closed stream to its end, beside the stream that replaces it. So a late
//!   answer may show a shorter log than the follower has acknowledged since.
//!   - An answer is compared with what was acknowledged before its call (`raft/network.rs`).
//!   - Test: `an_answer_that_a_newer_stream_has_overtaken_is_no_loss`.
//! - A purge, and every command after it, waits for a read that a closed stream has begun. But a
//!   connection that cannot send stops polling that read.
//!   - A task finishes the read (`raft/feed.rs`).
//!   - Test: `a_read_that_has_begun_ends_without_the_connection`.
