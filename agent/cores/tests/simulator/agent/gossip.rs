//! Drives the membership core, and tells the replica which nodes it suspects.

use std::rc::Rc;

use agent_cores::membership::schedule::{Action, Gossip, Surroundings};
use agent_cores::membership::{Input, Membership};
use raft_store::NodeId;

use super::Agent;
use super::store::{Reply, Request};
use crate::bug::Bug;
use crate::executor::unless;
use crate::objects::{self, MEMBER_PREFIX};

pub enum Message {
    Input(Input),
    Digest(NodeId, u32),
    State(Reply<Vec<u8>>),
}

pub async fn run(agent: Rc<Agent>) {
    let world = &agent.world;
    let core = Membership::new(agent.id, agent.machine.boots.get(), world.random(0..u64::MAX));
    let mut gossip = Gossip::new(core, world.random(0..u64::MAX));
    gossip.reports_delays = !world.has(Bug::IgnoredTimerDelay);

    loop {
        agent.machine.wake_ups.update(|count| count + 1);
        let now_ms = agent.now_ms();

        // After a stall, nothing says whether the timers or the packets are seen first.
        if world.random(0..2) == 0 {
            poll(&agent, &mut gossip, now_ms);
        }
        for message in agent.gossip.take_all() {
            match message {
                Message::Input(input) => gossip.handle(now_ms, input),
                Message::Digest(from, digest) => gossip.compare(from, digest),
                Message::State(reply) => reply.push(gossip.core.state()),
            }
        }

        poll(&agent, &mut gossip, now_ms);
        unless(agent.sleep_until(gossip.due_ms()), agent.gossip.ready()).await;
    }
}

fn poll(agent: &Rc<Agent>, gossip: &mut Gossip, now_ms: u64) {
    let world = &agent.world;
    let send = |to, message| {
        world.send(agent.id, to, |remote| remote.gossip.push(message));
    };
    let surroundings = || {
        let view = agent.store.view();
        let is_voter = view.members().is_voter(agent.id);
        Surroundings { members: agent.members.borrow().clone(), version: view.version(), is_voter }
    };

    for action in gossip.poll(now_ms, surroundings) {
        match action {
            Action::Send { to, bytes } => send(to, Message::Input(Input::Datagram(bytes))),
            Action::SendDigest { to, digest } => send(to, Message::Digest(agent.id, digest)),
            Action::Exchange(peer) => agent.spawn(exchange_state(agent.clone(), peer, gossip.core.state())),
            Action::Suspects(suspects) => {
                let new_count = suspects.difference(&agent.suspects.borrow()).count();
                world.history.borrow_mut().counts.suspicions += new_count as u64;

                agent.suspects.replace(suspects);
                agent.suspects_changed.notify();
            }
        }
    }
}

async fn exchange_state(agent: Rc<Agent>, peer: NodeId, state: Vec<u8>) {
    let exchange = async |remote: Rc<Agent>| {
        let reply = Reply::default();
        remote.gossip.push(Message::State(reply.clone()));
        remote.gossip.push(Message::Input(Input::Exchange(state)));
        reply.receive().await
    };
    if let Some(remote_state) = agent.request(peer, exchange).await {
        agent.gossip.push(Message::Input(Input::Exchange(remote_state)));
    }
}

/// Also keeps the agent's member list current.
pub async fn report_peers(agent: Rc<Agent>) {
    let prefixes = [MEMBER_PREFIX.to_string()];

    loop {
        let view = agent.store.view();
        let members = objects::members(&view);
        if !members.is_empty() {
            agent.members.replace(members);
        }

        let seen_suspects = agent.suspects_changed.count();
        let is_suspected = |id: &NodeId| agent.suspects.borrow().contains(id);
        let (suspected, answering) = agent.other_members().into_iter().partition(is_suspected);
        agent.store.requests.push(Request::Input(raft_store::Input::Peers { answering, suspected }));

        unless(agent.suspects_changed.after(seen_suspects), agent.store.changed(&view, &prefixes)).await;
    }
}
