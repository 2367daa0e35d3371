//! A second machine with the name of a member, and a leader that finds the files of another server in its data
//! directory. (INV-47)
//!
//! Like an accident, each has a run of its own.

use crate::random::Random;
use crate::world::{MS, SECOND, World};
use hathi_dcs::{AgentId, MemberName};

/// The time at which the operator switches the spare one of two namesakes off.
const MENDED_AT: u64 = 400 * SECOND;

/// The two nodes with one name, and the state of INV-47.
#[derive(Default)]
pub struct Namesakes {
    pair: Option<[usize; 2]>,
    /// The one of them that wrote the member record last. The other members use its addresses.
    recorded: Option<usize>,
    both_stream_since: Option<u64>,
}

/// Each gets the nodes of the primary and of a standby.
type Mistake = fn(&mut World, usize, usize, &mut Random);

const MISTAKES: [(&str, Mistake); 4] = [
    ("namesake of the primary", copy_of_primary),
    ("namesake of a standby", copy_of_standby),
    ("namesakes start together", start_together),
    ("a standby's old disk under the leader", disk_of_standby),
];

/// Plans one of them for some runs. True: this is such a run, and it has no other faults.
pub fn plan(world: &mut World, seed: u64) -> bool {
    let mut random = Random::new(seed ^ 0x7A1E5);
    if !random.percent(6) {
        return false;
    }
    let (name, mistake) = *random.pick(&MISTAKES);
    world.at(random.between(60, 90) * SECOND, move |world| {
        let Some(primary) = world.primary() else { return };
        let sync = world.store.sync.as_ref().and_then(|(record, _)| record.voters.first());
        let standby = sync.and_then(|name| world.node_of(name));
        world.fault(name);
        mistake(world, primary, standby.unwrap_or((primary + 1) % world.members()), &mut random);
    });
    true
}

/// The copy starts beside the primary, which dies later.
fn copy_of_primary(world: &mut World, primary: usize, _: usize, random: &mut Random) {
    let twin = world.clone_machine(primary, random.percent(70));
    world.after(random.between(1, 20) * SECOND, move |world| world.start_agent(twin));
    world.lasts(random.between(40, 90) * SECOND, move |world| {
        world.lose_power(primary, 90 * SECOND)
    });
}

/// The standby dies together with the primary, and its copy must not vote in its place.
fn copy_of_standby(world: &mut World, primary: usize, standby: usize, random: &mut Random) {
    let twin = world.clone_machine(standby, true);
    world.start_agent(twin);
    // After one second `/status` rarely shows yet that the standby has confirmed more than its copy has.
    world.lasts(*random.pick(&[1, 40]) * SECOND, move |world| {
        world.lose_power(primary, 150 * SECOND);
        world.lose_power(standby, 150 * SECOND);
    });
}

/// Neither finds a record. The primary dies when both may have been standbys for a while, or at once.
fn start_together(world: &mut World, primary: usize, standby: usize, random: &mut Random) {
    let twin = world.clone_machine(standby, random.percent(50));
    let away = 130 * SECOND;
    world.lose_power(standby, away);
    world.after(away + random.below(8) * MS, move |world| world.start_agent(twin));
    let later = away + *random.pick(&[0, 3, 40]) * SECOND;
    world.lasts(later, move |world| world.lose_power(primary, 90 * SECOND));
}

/// The lease never ends, and the server that the agent starts next is a standby without the last commits.
fn disk_of_standby(world: &mut World, primary: usize, standby: usize, random: &mut Random) {
    let snapshot = world.nodes[standby].server.data.clone();
    world.lasts(random.between(6, 40) * SECOND, move |world| {
        world.accidents.owed = world.tip(primary).map(|tip| (primary, tip));
        world.pg_die(primary, "its disk was replaced");
        world.nodes[primary].server.data =
            snapshot.map(|data| crate::server::Data { conninfo: None, ..data });
    });
}

impl World {
    /// Adds a machine with the name of this one, which cannot reach it. Its agent does not run yet.
    fn clone_machine(&mut self, original: usize, with_data: bool) -> usize {
        let name = self.nodes[original].name.clone();
        let twin = self.add_node(name.as_str(), 7_000, 0);
        (self.links[original][twin], self.links[twin][original]) = (false, false);
        self.nodes[twin].server.data =
            self.nodes[original].server.data.clone().filter(|_| with_data);
        self.namesakes.pair = Some([original, twin]);
        self.namesakes.recorded = Some(original);
        self.at(MENDED_AT, move |world| {
            let spare = if world.namesakes.recorded == Some(twin) { original } else { twin };
            world.fault("the spare namesake is switched off");
            (world.nodes[spare].held_down, world.nodes[spare].foreign) = (true, true);
            world.lose_power(spare, SECOND);
        });
        twin
    }

    /// The host name of this node, and the identity of its agents.
    pub fn identity_of(&self, node: usize) -> (String, AgentId) {
        let is_twin = self.namesakes.pair.is_some_and(|[_, twin]| twin == node);
        let host = format!("{}{}", self.nodes[node].name, if is_twin { "-twin" } else { "" });
        (host, AgentId { volume: node.to_string(), mount: node.to_string() })
    }

    pub fn note_record_writer(&mut self, node: usize) {
        if self.namesakes.pair.is_some_and(|pair| pair.contains(&node)) {
            self.namesakes.recorded = Some(node);
        }
    }

    /// The one of two namesakes that the other members reach under this name.
    pub fn recorded_namesake(&self, name: &MemberName) -> Option<usize> {
        self.namesakes.recorded.filter(|node| self.nodes[*node].name == *name)
    }

    /// INV-47: two agents of one name never both have a lease, and their servers do not both go on streaming.
    pub fn check_namesakes(&mut self) {
        let Some(pair) = self.namesakes.pair else { return };
        let has_lease = |node: &usize| {
            let agent = self.nodes[*node].agent.as_ref();
            agent.is_some_and(|agent| agent.lease.until(self.local(*node)).is_some())
        };
        if pair.iter().all(has_lease) {
            return self.violation("INV-47", "two agents of one name have a lease");
        }
        let both_stream = pair.iter().all(|node| self.nodes[*node].server.streaming);
        let since = both_stream.then(|| self.namesakes.both_stream_since.unwrap_or(self.now_us));
        self.namesakes.both_stream_since = since;
        if since.is_some_and(|since| since + self.ttl_us(pair[0]) < self.now_us) {
            self.violation("INV-47", "two servers stream under one name for a ttl");
        }
    }
}
