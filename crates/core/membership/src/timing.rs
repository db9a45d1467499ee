//! Timeouts, intervals and retry counts of the membership protocol. All nodes in a cluster use the
//! same set of values.

use conduct_model::TimeSpan;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// Interval between probes. A node probes one member per interval, regardless of cluster size.
    pub probe_interval: TimeSpan,
    /// How long to wait for an ack before retrying a probe, both directly and through relays.
    pub ack_timeout: TimeSpan,
    pub resend_interval: TimeSpan,
    /// Number of times an unacknowledged probe is resent. Packet loss is more likely than node
    /// failure, and resending is cheaper than wrongly marking a member as suspect.
    pub resends: u8,
    /// Number of members asked to probe an unresponsive target indirectly.
    pub relays: usize,
    /// Timeout for an indirect probe, which this node sends at another member's request. Must be
    /// short enough that a failure is reported back before that member's `probe_timeout` expires.
    pub relay_timeout: TimeSpan,
    pub probe_timeout: TimeSpan,
    /// How long after a probe's timeout a late ack from a voter still counts as contact with that
    /// voter, for the purpose of quorum tracking.
    pub late_ack_window: TimeSpan,
    /// How long probe failures are ignored while a connection is being established.
    pub connect_timeout: TimeSpan,

    /// Interval between gossip rounds while updates are queued.
    pub gossip_interval: TimeSpan,
    /// Number of members contacted per gossip round.
    pub gossip_fan_out: usize,
    /// Retransmission multiplier: each update is sent `retransmit_factor * ceil(log10(members +
    /// 1))` times.
    pub retransmit_factor: u32,

    /// Multiplier for the minimum suspicion timeout, which is `suspicion_factor * probe_interval *
    /// max(1, log10(members))`.
    pub suspicion_factor: u64,
    /// Ratio of the maximum to the minimum suspicion timeout.
    pub suspicion_max_factor: u64,
    /// Number of additional failure reports at which the suspicion timeout reaches its minimum. The
    /// timeout shrinks as more members report the same suspect.
    pub confirmations: usize,
    /// How long a member counts as active after this node receives a message from it. During that
    /// time, reports from other nodes are not enough to mark the member unreachable.
    pub active_window: TimeSpan,
    /// Extra time for a member to refute the suspicion that it has failed. Applies if the member is
    /// still sending messages and has been told of the suspicion. If no refutation arrives in time,
    /// the member can evidently send but not receive, so it is marked unreachable.
    pub refute_timeout: TimeSpan,

    /// How long a member must be unreachable before it can be declared down.
    pub down_timeout: TimeSpan,
    /// Grace period for a daemon to restart after a peer finds its port closed. The node cannot be
    /// declared down during this time.
    pub restart_timeout: TimeSpan,
    /// Number of probes sent to confirm that a port is closed.
    pub closed_port_probes: u8,
    pub closed_port_probe_interval: TimeSpan,
    /// Interval at which voters resend their votes and pre-votes to declare members down.
    pub vote_resend_interval: TimeSpan,
    /// How long a pre-vote remains valid. A pre-vote is a voter's non-binding announcement that it
    /// intends to declare a member down.
    pub pre_vote_ttl: TimeSpan,
    /// How long a vote to declare a member down may go without reaching a quorum. After that, every
    /// voter that learns of the vote casts the same one, so that the outcome does not stay
    /// undecided.
    pub follow_vote_delay: TimeSpan,
    /// Interval between probes of unresponsive members. These probes reconnect the cluster after a
    /// network partition heals.
    pub missing_probe_interval: TimeSpan,

    /// How long a node may go without hearing from a quorum of voters before it enters quarantine.
    pub contact_window: TimeSpan,
    /// How long a node may go without hearing from a quorum before it probes all voters at once.
    /// Shorter than `contact_window`.
    pub contact_check_after: TimeSpan,
    /// Maximum interval at which a non-voter probes a voter.
    pub voter_probe_interval: TimeSpan,
    /// How long a non-voter may be out of contact with a quorum before it sends half of its probes
    /// to voters to regain contact.
    pub contact_refresh_after: TimeSpan,
    /// How long a quorum check waits for a voter's ack before resending the probe.
    pub quorum_check_resend_delay: TimeSpan,
    pub quorum_check_timeout: TimeSpan,
    /// Minimum interval between checks for a reachable quorum, while the node is not quarantined.
    pub quorum_check_interval: TimeSpan,
    /// How long a quarantined node waits for voters to send the cluster state. On timeout, it
    /// checks again whether it can reach a quorum.
    pub sync_timeout: TimeSpan,

    /// How long a voter counts as active after its last message. Paxos acceptors decline proposals
    /// to remove an active voter.
    pub voter_active_window: TimeSpan,
    /// Voters take turns proposing a voter set change, so that their Paxos proposals do not
    /// compete. This is the delay between turns.
    pub proposer_stagger: TimeSpan,
    pub ballot_timeout: TimeSpan,

    /// How late a timer must fire for this node to assume that its process was paused. The node
    /// then temporarily stops marking peers as suspect.
    pub pause_threshold: TimeSpan,
    /// Minimum duration of a process pause that puts the node into quarantine.
    pub pause_quarantine_threshold: TimeSpan,
    /// Length of the grace period after this process was paused, in probe intervals. During that
    /// period, the node marks no member as suspect.
    pub pause_grace_intervals: u64,

    /// Time window over which a member's recoveries are counted to detect flapping.
    pub flap_window: TimeSpan,
    /// Number of recoveries allowed within `flap_window` before a member counts as flapping.
    pub flaps_allowed: u8,
    /// How long a flapping member must go without a failed probe before it is reported as alive.
    pub flap_cooldown: TimeSpan,

    pub maintenance_interval: TimeSpan,
    /// Interval between join attempts.
    pub join_interval: TimeSpan,
    /// How long a leaving node waits to be removed from the voter set, and then for a quorum to store
    /// its departure.
    pub leave_timeout: TimeSpan,
    /// How long members that have left or were removed stay in the member table.
    pub tombstone_ttl: TimeSpan,
}

impl Timing {
    /// Timing profile for a local network, with round-trip times of a few milliseconds.
    pub const LAN: Timing = Timing {
        probe_interval: TimeSpan::millis(300),
        ack_timeout: TimeSpan::millis(100),
        resend_interval: TimeSpan::millis(50),
        resends: 3,
        relays: 3,
        relay_timeout: TimeSpan::millis(150),
        probe_timeout: TimeSpan::millis(300),
        late_ack_window: TimeSpan::millis(2_000),
        connect_timeout: TimeSpan::millis(1_000),
        gossip_interval: TimeSpan::millis(100),
        gossip_fan_out: 3,
        retransmit_factor: 6,
        suspicion_factor: 4,
        suspicion_max_factor: 4,
        confirmations: 2,
        active_window: TimeSpan::millis(1_000),
        refute_timeout: TimeSpan::secs(3),
        down_timeout: TimeSpan::secs(5),
        restart_timeout: TimeSpan::secs(15),
        closed_port_probes: 3,
        closed_port_probe_interval: TimeSpan::millis(50),
        vote_resend_interval: TimeSpan::millis(500),
        pre_vote_ttl: TimeSpan::millis(1_200),
        follow_vote_delay: TimeSpan::secs(3),
        missing_probe_interval: TimeSpan::millis(500),
        contact_window: TimeSpan::secs(4),
        contact_check_after: TimeSpan::millis(3_400),
        voter_probe_interval: TimeSpan::millis(1_500),
        contact_refresh_after: TimeSpan::millis(3_000),
        quorum_check_resend_delay: TimeSpan::millis(500),
        quorum_check_timeout: TimeSpan::secs(1),
        quorum_check_interval: TimeSpan::secs(2),
        sync_timeout: TimeSpan::secs(5),
        voter_active_window: TimeSpan::secs(2),
        proposer_stagger: TimeSpan::secs(1),
        ballot_timeout: TimeSpan::secs(1),
        pause_threshold: TimeSpan::millis(300),
        pause_quarantine_threshold: TimeSpan::secs(2),
        pause_grace_intervals: 2,
        flap_window: TimeSpan::secs(30),
        flaps_allowed: 2,
        flap_cooldown: TimeSpan::secs(10),
        maintenance_interval: TimeSpan::millis(250),
        join_interval: TimeSpan::millis(300),
        leave_timeout: TimeSpan::secs(10),
        tombstone_ttl: TimeSpan::secs(24 * 3600),
    };

    /// Timing profile for clusters that span networks, with round-trip times of up to 500 ms.
    ///
    /// Failure detection is up to four times slower, but leases last no longer than in other
    /// profiles. Even so, a node that loses quorum notices it and enters quarantine before its
    /// leases expire.
    pub const WAN: Timing = Timing {
        probe_interval: TimeSpan::millis(1_000),
        ack_timeout: TimeSpan::millis(500),
        resend_interval: TimeSpan::millis(100),
        relay_timeout: TimeSpan::millis(550),
        probe_timeout: TimeSpan::millis(1_200),
        late_ack_window: TimeSpan::millis(3_000),
        connect_timeout: TimeSpan::millis(3_000),
        gossip_interval: TimeSpan::millis(200),
        active_window: TimeSpan::millis(3_000),
        refute_timeout: TimeSpan::secs(9),
        down_timeout: TimeSpan::secs(10),
        restart_timeout: TimeSpan::secs(20),
        closed_port_probe_interval: TimeSpan::millis(300),
        vote_resend_interval: TimeSpan::millis(1_000),
        pre_vote_ttl: TimeSpan::millis(3_000),
        follow_vote_delay: TimeSpan::secs(6),
        contact_window: TimeSpan::secs(8),
        contact_check_after: TimeSpan::millis(5_500),
        voter_probe_interval: TimeSpan::millis(3_000),
        contact_refresh_after: TimeSpan::millis(4_400),
        quorum_check_resend_delay: TimeSpan::millis(1_000),
        quorum_check_timeout: TimeSpan::millis(2_500),
        quorum_check_interval: TimeSpan::secs(4),
        sync_timeout: TimeSpan::secs(10),
        voter_active_window: TimeSpan::secs(5),
        proposer_stagger: TimeSpan::secs(3),
        ballot_timeout: TimeSpan::secs(3),
        pause_threshold: TimeSpan::millis(1_000),
        pause_quarantine_threshold: TimeSpan::secs(4),
        flap_window: TimeSpan::secs(60),
        flap_cooldown: TimeSpan::secs(20),
        join_interval: TimeSpan::millis(1_000),
        leave_timeout: TimeSpan::secs(20),
        ..Timing::LAN
    };
}
