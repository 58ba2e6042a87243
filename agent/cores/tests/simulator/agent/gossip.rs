//! Drives the membership core, and tells the replica which nodes it suspects.

use std::rc::Rc;
use std::time::Duration;

use agent_cores::membership::{Effect, Input, Membership, Timer};
use agent_cores::timing;
use raft_store::NodeId;

use super::store::{Reply, Request};
use super::{Agent, millis};
use crate::bug::Bug;
use crate::executor::unless;
use crate::objects::{self, MEMBER_PREFIX};

pub enum Message {
    Input(Input),
    /// With the true time at which it expired.
    Timer(Timer, u64),
    State(Reply<Vec<u8>>),
}

pub async fn run(agent: Rc<Agent>) {
    let mut core = Membership::new(agent.id, agent.machine.boots.get(), agent.world.random(0..u64::MAX));
    let mut members_due_ms = 0;
    let mut exchange_due_ms = 0;

    loop {
        let mut messages = agent.gossip.take_all();
        // After a stall, nothing says whether the timers or the packets are seen first.
        if messages.len() > 1 && agent.world.random(0..2) == 0 {
            messages.sort_by_key(|message| !matches!(message, Message::Timer(..)));
        }

        let now_ms = agent.now_ms();
        if now_ms >= members_due_ms {
            members_due_ms = now_ms + millis(timing::GOSSIP_MEMBERS_INTERVAL);
            let members = agent.members.borrow().iter().map(|member| member.0).collect();
            messages.push(Message::Input(Input::Members(members)));
        }
        if now_ms >= exchange_due_ms {
            exchange_due_ms = now_ms + millis(timing::gossip_exchange_interval(agent.members.borrow().len()));
            agent.spawn(exchange_state(agent.clone(), core.state()));
        }

        for message in messages {
            handle(&agent, &mut core, message);
        }
        unless(agent.sleep_until(members_due_ms), agent.gossip.ready()).await;
    }
}

fn handle(agent: &Rc<Agent>, core: &mut Membership, message: Message) {
    let world = &agent.world;
    let input = match message {
        Message::Input(input) => input,
        Message::Timer(timer, _) if world.has(Bug::IgnoredTimerDelay) => Input::Timer(timer),
        Message::Timer(timer, expiry_ms) => {
            Input::DelayedTimer(timer, Duration::from_millis(world.now_ms() - expiry_ms))
        }
        Message::State(reply) => return reply.push(core.state()),
    };

    for effect in core.handle(input) {
        match effect {
            Effect::Send { to, bytes } => {
                world.send(agent.id, to, |remote| remote.gossip.push(Message::Input(Input::Datagram(bytes))));
            }
            Effect::Wake { after, timer } => {
                let message = Message::Timer(timer, world.now_ms() + millis(after));
                let agent = Rc::downgrade(agent);
                world.executor.call_after(millis(after) * 1_000, move || {
                    if let Some(agent) = agent.upgrade() {
                        agent.gossip.push(message);
                    }
                });
            }
            Effect::Suspects(suspects) => {
                let new_count = suspects.difference(&agent.suspects.borrow()).count();
                world.history.borrow_mut().counts.suspicions += new_count as u64;

                agent.suspects.replace(suspects);
                agent.suspects_changed.notify();
            }
        }
    }
}

async fn exchange_state(agent: Rc<Agent>, state: Vec<u8>) {
    let peers = agent.other_members();
    if peers.is_empty() {
        return;
    }

    let exchange = async |remote: Rc<Agent>| {
        let reply = Reply::default();
        remote.gossip.push(Message::State(reply.clone()));
        remote.gossip.push(Message::Input(Input::Exchange(state)));
        reply.receive().await
    };
    if let Some(remote_state) = agent.request(agent.world.pick(&peers), exchange).await {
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
