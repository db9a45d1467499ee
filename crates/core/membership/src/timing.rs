//! All time spans and repetitions of the protocol. All nodes of a cluster use the same profile.

use conduct_model::Span;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// A node probes one member per period, whatever the size of the cluster.
    pub probe_every: Span,
    /// Without an ack after this span the probe is sent again, directly and through other members.
    pub ack_within: Span,
    pub resend_every: Span,
    /// A lost packet is likelier than a lost node, and a resend cheaper than a suspicion.
    pub resends: u8,
    /// Members that are asked to probe the target too.
    pub relays: usize,
    /// A relay without an ack reports after this span, so that the report arrives before
    /// `probe_fails_after`.
    pub relay_gives_up_after: Span,
    pub probe_fails_after: Span,
    /// An ack up to this much later still counts as a round trip with a voter.
    pub late_ack_within: Span,
    /// A probe neither fails nor succeeds while its connection is being made, for up to this span.
    pub connect_within: Span,

    /// Between two messages with updates, while there are updates to send.
    pub gossip_every: Span,
    /// Members that get each message with updates.
    pub gossip_fan_out: usize,
    /// An update is sent this many times ⌈log10(members + 1)⌉.
    pub retransmit_factor: u32,

    /// The shortest suspicion lasts this many probe periods times log10 of the members.
    pub suspicion_factor: u64,
    /// The longest suspicion lasts this many times the shortest.
    pub suspicion_stretch: u64,
    /// With this many reporters beyond the first a suspicion is shortest.
    pub confirmations: usize,
    /// A member that sent this node a message within this span is active: reports of other members
    /// do not make it unreachable.
    pub active_within: Span,
    /// An active suspect is notified, so that it can refute at once. If it does not refute within
    /// this span, it receives nothing: it is unreachable although it sends messages.
    pub refute_within: Span,

    /// From *unreachable* to *down*.
    pub down_after: Span,
    /// From a closed port, which means a stopped daemon, to *down*.
    pub restart_within: Span,
    /// Probes that confirm that a port is closed, and the time between them.
    pub closed_port_probes: u8,
    pub closed_port_probe_every: Span,
    /// Voters send their votes and pre-votes again after this span.
    pub repeat_votes_every: Span,
    /// An older pre-vote no longer counts.
    pub pre_vote_valid_for: Span,
    /// Other voters follow a vote that is this old and has not led to a quorum.
    pub follow_vote_after: Span,
    /// One missing member is probed per period, so that two halves of a cluster find each other
    /// again.
    pub missing_probe_every: Span,

    /// A node whose last contact with a quorum is older goes into quarantine.
    pub contact_window: Span,
    /// A node whose last contact is older checks its quorum, before the contact window ends.
    pub contact_check_after: Span,
    /// A node without a vote probes a voter at least this often.
    pub voter_probe_every: Span,
    /// While the contact of a node without a vote is older, every other probe goes to a voter.
    pub contact_refresh_after: Span,
    /// A quorum check probes a voter without an ack again after this span.
    pub quorum_check_resend_after: Span,
    pub quorum_check_within: Span,
    /// A node outside quarantine checks its quorum at most once in this span.
    pub quorum_check_every: Span,
    /// How long a node in quarantine waits for state before it checks its quorum again.
    pub sync_within: Span,

    /// An acceptor refuses to remove a voter that sent it a message within this span.
    pub voter_active_within: Span,
    /// The head start of one proposer over the next.
    pub proposer_step: Span,
    pub ballot_within: Span,

    /// A timer that fires this late means that this node paused: it suspects nobody for a while.
    pub pause_noticed: Span,
    /// A node that paused for at least this long goes into quarantine.
    pub pause_quarantine: Span,
    /// Probe periods after a pause in which the node suspects nobody.
    pub pause_periods: u64,

    /// Returns of a member within this span are counted together.
    pub flap_window: Span,
    /// After this many returns within the window a member is still alive at once.
    pub flaps_free: u8,
    /// After more returns a member is alive only after this span without a failed probe.
    pub flap_quiet: Span,

    pub chores_every: Span,
    /// Between two attempts to join.
    pub join_every: Span,
    /// A leaving node that still is a voter after this span leaves anyway.
    pub leave_within: Span,
    /// Members that left or were removed are forgotten after this span.
    pub forget_after: Span,
}

impl Timing {
    /// Nodes in one network, with round trips of a few milliseconds.
    pub const LAN: Timing = Timing {
        probe_every: Span::millis(300),
        ack_within: Span::millis(100),
        resend_every: Span::millis(50),
        resends: 3,
        relays: 3,
        relay_gives_up_after: Span::millis(150),
        probe_fails_after: Span::millis(300),
        late_ack_within: Span::millis(2_000),
        connect_within: Span::millis(1_000),
        gossip_every: Span::millis(100),
        gossip_fan_out: 3,
        retransmit_factor: 6,
        suspicion_factor: 4,
        suspicion_stretch: 4,
        confirmations: 2,
        active_within: Span::millis(1_000),
        refute_within: Span::secs(3),
        down_after: Span::secs(5),
        restart_within: Span::secs(15),
        closed_port_probes: 3,
        closed_port_probe_every: Span::millis(50),
        repeat_votes_every: Span::millis(500),
        pre_vote_valid_for: Span::millis(1_200),
        follow_vote_after: Span::secs(3),
        missing_probe_every: Span::millis(500),
        contact_window: Span::secs(4),
        contact_check_after: Span::millis(3_400),
        voter_probe_every: Span::millis(1_500),
        contact_refresh_after: Span::millis(3_000),
        quorum_check_resend_after: Span::millis(500),
        quorum_check_within: Span::secs(1),
        quorum_check_every: Span::secs(2),
        sync_within: Span::secs(5),
        voter_active_within: Span::secs(2),
        proposer_step: Span::secs(1),
        ballot_within: Span::secs(1),
        pause_noticed: Span::millis(300),
        pause_quarantine: Span::secs(2),
        pause_periods: 2,
        flap_window: Span::secs(30),
        flaps_free: 2,
        flap_quiet: Span::secs(10),
        chores_every: Span::millis(250),
        join_every: Span::millis(300),
        leave_within: Span::secs(10),
        forget_after: Span::secs(24 * 3600),
    };

    /// Nodes in several networks, with round trips of up to half a second. Failures are noticed
    /// up to four times later. The contact window stays shorter than the leases, which do not depend on
    /// the profile.
    pub const WAN: Timing = Timing {
        probe_every: Span::millis(1_000),
        ack_within: Span::millis(500),
        resend_every: Span::millis(100),
        relay_gives_up_after: Span::millis(550),
        probe_fails_after: Span::millis(1_200),
        late_ack_within: Span::millis(3_000),
        connect_within: Span::millis(3_000),
        gossip_every: Span::millis(200),
        active_within: Span::millis(3_000),
        refute_within: Span::secs(9),
        down_after: Span::secs(10),
        restart_within: Span::secs(20),
        closed_port_probe_every: Span::millis(300),
        repeat_votes_every: Span::millis(1_000),
        pre_vote_valid_for: Span::millis(3_000),
        follow_vote_after: Span::secs(6),
        contact_window: Span::secs(8),
        contact_check_after: Span::millis(5_500),
        voter_probe_every: Span::millis(3_000),
        contact_refresh_after: Span::millis(4_400),
        quorum_check_resend_after: Span::millis(1_000),
        quorum_check_within: Span::millis(2_500),
        quorum_check_every: Span::secs(4),
        sync_within: Span::secs(10),
        voter_active_within: Span::secs(5),
        proposer_step: Span::secs(3),
        ballot_within: Span::secs(3),
        pause_noticed: Span::millis(1_000),
        pause_quarantine: Span::secs(4),
        flap_window: Span::secs(60),
        flap_quiet: Span::secs(20),
        join_every: Span::millis(1_000),
        leave_within: Span::secs(20),
        ..Timing::LAN
    };
}
