//! Tests of appends to a lagging follower: message size and the number of messages in flight.

use super::*;

/// A leader that is the sole voter, with one learner whose position it knows.
fn leader_with_follower() -> Replica<MemDisk> {
    let mut replica = leader(MemberChange::AddLearner(PEER));
    acknowledge(&mut replica, 1);
    let last = replica.status().last_index;
    acknowledge(&mut replica, last);
    replica
}

/// The peer acknowledges `index`. Returns the appends that are sent in response.
fn acknowledge(replica: &mut Replica<MemDisk>, index: u64) -> Vec<Message> {
    let effects = deliver(replica, MessageType::MsgAppendResponse, Message { index, ..Message::default() });
    sent_messages(&effects, MessageType::MsgAppend)
}

/// Proposes values of these lengths in one round, and returns the appends that are sent.
fn write(replica: &mut Replica<MemDisk>, lengths: &[usize]) -> Vec<Message> {
    for (id, length) in (2_000..).zip(lengths) {
        let command = put("k", *length);
        replica.handle(Millis(2), Input::Propose { id: ProposalId(id), command });
    }
    sent_messages(&replica.advance(Millis(2)).unwrap(), MessageType::MsgAppend)
}

fn data_bytes(append: &Message) -> u64 {
    append.entries.iter().map(|entry| entry.data.len() as u64).sum()
}

fn entry_count(appends: &[Message]) -> usize {
    appends.iter().map(|append| append.entries.len()).sum()
}

#[test]
fn append_size_is_limited() {
    let mut replica = leader_with_follower();
    let start_index = replica.status().last_index;
    let value_bytes = limits::APPEND_BYTES as usize / 4;
    let first_appends = write(&mut replica, &[value_bytes; 12]);
    let later_appends =
        acknowledge(&mut replica, first_appends.last().unwrap().entries.last().unwrap().index);
    let appends = [first_appends, later_appends].concat();
    assert_eq!(entry_count(&appends) as u64, replica.status().last_index - start_index, "all is sent");

    for append in &appends {
        assert!(data_bytes(append) <= limits::APPEND_BYTES, "{} bytes in one append", data_bytes(append));
        assert!(append.entries.len() > 1, "as many as fit");
    }

    // An entry that exceeds the limit is sent alone.
    let long_appends = write(&mut replica, &[limits::VALUE_BYTES]);
    let start_index = replica.status().last_index - 1;
    let later_appends = acknowledge(&mut replica, start_index);
    assert_eq!(entry_count(&[long_appends, later_appends].concat()), 1);
}

#[test]
fn appends_in_flight_are_limited() {
    let mut replica = leader_with_follower();
    let start_index = replica.status().last_index;
    let rounds = limits::INFLIGHT_APPENDS + 20;
    let appends: Vec<Message> = (0..rounds).flat_map(|_| write(&mut replica, &[100])).collect();
    let with_entries = appends.iter().filter(|append| !append.entries.is_empty()).count();
    assert_eq!(with_entries, limits::INFLIGHT_APPENDS);

    // The first append is acknowledged, which allows one more.
    let next_appends = acknowledge(&mut replica, start_index + 1);
    assert_eq!(next_appends.iter().filter(|append| !append.entries.is_empty()).count(), 1);
    assert_eq!(entry_count(&next_appends), 20, "with all that waited");
}
