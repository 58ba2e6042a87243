//! Tests recovery orders on real files, with a power failure between any two steps.

use raft_store::{Command, Input, Millis, Op, ProposalId, Replica, SessionId};

use super::*;

fn member(name: &str, id: u64) -> Member {
    Member {
        name: name.into(),
        id,
        key: String::new(),
        address: ([10, 0, 0, id as u8], 7443).into(),
        api_port: 6443,
        block: id as u16,
        no_voter: false,
        witness: false,
        seal_key: String::new(),
        versions: None,
    }
}

fn identity(data: &Path) -> Identity {
    let identity = Identity {
        local_address: None,
        network: Default::default(),
        cluster: "ab".repeat(16),
        epoch: 0,
        member: member("a", 1),
        key: "k".into(),
        certificate: "c".into(),
        ca_certificate: "ca".into(),
        known: vec![member("a", 1)],
    };

    identity.save(data).unwrap();
    identity
}

/// A store with two members and one object.
fn create_store(data: &Path, identity: &Identity) {
    let disk = FileDisk::open(&data.join("store").join("log")).unwrap();
    let mut replica = Replica::create_first(disk, replica_config(identity, 0)).unwrap();
    replica.advance(Millis(1)).unwrap();

    let mut propose = |n: u64, command| {
        replica.handle(Millis(n), Input::Propose { id: ProposalId(n), command });
        replica.advance(Millis(n)).unwrap();
    };
    propose(2, Command::OpenSession { session: SessionId(1) });

    let put = |key: &str, value: Vec<u8>| Op::Put { key: key.into(), value: value.into() };
    let ops = vec![
        put("m/a", serde_json::to_vec(&member("a", 1)).unwrap()),
        put("m/b", serde_json::to_vec(&member("b", 2)).unwrap()),
        put("t/token", b"{}".to_vec()),
        put("o/thing", b"kept".to_vec()),
    ];

    let transaction = Transaction { compares: vec![], ops };
    propose(3, Command::Transact { session: SessionId(1), sequence: 1, epoch: None, transaction });
}

fn directory(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("skein-epoch-{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&path);
    path
}

fn lead() -> Order {
    Order::Lead { epoch: 1 << 32, lost: vec!["b".into()], last: (1, 4), commit: 4, at: "now".into() }
}

fn open_view(data: &Path, identity: &Identity) -> View {
    let disk = FileDisk::open(&data.join("store").join("log")).unwrap();
    Replica::open(disk, replica_config(identity, identity.epoch)).unwrap().view()
}

#[test]
fn new_epoch_drops_lost_nodes_and_keeps_the_store() {
    let data = directory("lead");
    let mut identity = identity(&data);
    create_store(&data, &identity);
    save(&data, &lead()).unwrap();
    execute(&data, &mut identity).unwrap();
    assert_eq!(Identity::load(&data).unwrap().unwrap().epoch, 1 << 32);

    let view = open_view(&data, &identity);
    assert_eq!(read_members(&view), [member("a", 1)]);
    assert!(view.get(b"o/thing").is_some() && view.get(b"t/token").is_none());
    assert!(view.get(b"s/recovered/1").is_some());
    assert!(data.join("store/log.epoch-0").exists() && !data.join("store/log.new-epoch").exists());
    assert!(!order_path(&data).exists(), "it runs once");

    std::fs::remove_dir_all(&data).unwrap();
}

#[test]
fn an_order_is_completed_after_a_power_failure_between_any_two_steps() {
    for cut in 0..5 {
        let data = directory(&format!("cut{cut}"));
        let before = identity(&data);
        create_store(&data, &before);
        save(&data, &lead()).unwrap();

        let stores = Stores::in_data_dir(&data);
        let mut identity = before.clone();
        apply_order(&data, &stores, &mut identity, &lead()).unwrap();

        // Undo the last steps, to simulate an interrupted attempt.
        if cut < 4 {
            std::fs::rename(stores.log_dir(), stores.next_log_dir()).unwrap();
        }

        if cut < 3 {
            before.save(&data).unwrap();
            identity = before;
        }

        if cut < 2 {
            std::fs::rename(data.join("store/log.epoch-0"), stores.log_dir()).unwrap();
        }

        if cut < 1 {
            std::fs::remove_dir_all(stores.next_log_dir()).unwrap();
            std::fs::create_dir(stores.next_log_dir()).unwrap();
        }

        execute(&data, &mut identity).unwrap();
        let view = open_view(&data, &identity);
        assert_eq!(identity.epoch, 1 << 32, "cut {cut}");
        assert!(view.get(b"o/thing").is_some(), "cut {cut}");
        assert!(data.join("store/log.epoch-0").exists() && !order_path(&data).exists(), "cut {cut}");

        std::fs::remove_dir_all(&data).unwrap();
    }
}

#[test]
fn a_following_node_moves_its_store_aside_and_waits_for_a_snapshot() {
    let data = directory("follow");
    let mut identity = identity(&data);
    create_store(&data, &identity);
    std::fs::write(data.join("member").join("store-seen"), b"").unwrap();

    let members = vec![member("a", 1), member("c", 3)];
    save(&data, &Order::Follow { epoch: 3 << 32, members: members.clone() }).unwrap();
    execute(&data, &mut identity).unwrap();
    assert_eq!((identity.epoch, &identity.known), (3 << 32, &members));
    assert!(!data.join("store/log").exists() && data.join("store/log.epoch-0").exists());
    assert!(!data.join("member").join("store-seen").exists());

    std::fs::remove_dir_all(&data).unwrap();
}

#[test]
fn a_failed_order_changes_nothing() {
    let data = directory("broken");
    let mut identity = identity(&data);

    std::fs::create_dir_all(data.join("store").join("log")).unwrap();
    save(&data, &lead()).unwrap();
    execute(&data, &mut identity).unwrap();
    assert_eq!(identity.epoch, 0);
    assert!(data.join("store/log").exists() && !order_path(&data).exists());
    assert!(!data.join("store/log.new-epoch").exists(), "no partial store is left");
    assert!(last_failure(&data).is_some_and(|why| why.contains("no store")), "{:?}", last_failure(&data));

    std::fs::remove_dir_all(&data).unwrap();
}
