//! Tests the files that a rejoining node writes, with a power failure at any point.

use std::path::PathBuf;

use super::*;

fn identity(id: u64) -> Identity {
    let member = Member {
        name: "host1".into(),
        id,
        key: format!("{id:064x}"),
        address: ([10, 0, 0, 1], 7443).into(),
        api_port: 6443,
        block: 0,
        no_voter: false,
        witness: false,
        seal_key: String::new(),
        versions: None,
    };

    Identity {
        local_address: None,
        network: Default::default(),
        cluster: "ab".repeat(16),
        epoch: 0,
        member: member.clone(),
        key: format!("key {id}"),
        certificate: format!("certificate {id}"),
        ca_certificate: "ca".into(),
        known: vec![member],
    }
}

fn data_directory(name: &str) -> PathBuf {
    let data = std::env::temp_dir().join(format!("skein-rebuild-{name}-{}", std::process::id()));
    let _ = fs::remove_dir_all(&data);
    identity(1).save(&data).unwrap();

    for file in ["member/store-seen", "member/seal.key", "store/log/log-0"] {
        let path = data.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, file).unwrap();
    }

    data
}

fn set_aside_stores(data: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(data.join("store")).unwrap().flatten().map(|entry| entry.path());
    all.filter(|path| path.to_string_lossy().contains("log.set-aside-")).collect()
}

#[test]
fn a_new_identity_replaces_the_old_one_and_the_old_store_is_kept() {
    let data = data_directory("whole");
    install_next_identity(&data).unwrap();
    assert_eq!(Identity::load(&data).unwrap().unwrap().member.id, 1, "no new identity is prepared");

    identity(2).save_in(&data.join(NEXT_IDENTITY_DIRECTORY)).unwrap();
    install_next_identity(&data).unwrap();
    let loaded = Identity::load(&data).unwrap().unwrap();
    assert_eq!((loaded.member.id, loaded.key.as_str()), (2, "key 2"));
    assert!(!data.join("store/log").exists() && !data.join("member/store-seen").exists());
    assert!(data.join("member/seal.key").exists(), "the node's sealing key is kept");
    assert_eq!(fs::read_to_string(set_aside_stores(&data)[0].join("log-0")).unwrap(), "store/log/log-0");

    install_next_identity(&data).unwrap();
    assert_eq!(set_aside_stores(&data).len(), 1);

    fs::remove_dir_all(&data).unwrap();
}

#[test]
fn replacement_survives_power_failures() {
    let data = data_directory("half");
    let next = data.join(NEXT_IDENTITY_DIRECTORY);
    identity(2).save_in(&next).unwrap();
    fs::remove_file(next.join(identity::IDENTITY_FILE)).unwrap();
    install_next_identity(&data).unwrap();
    assert_eq!(Identity::load(&data).unwrap().unwrap().key, "key 1");
    assert!(data.join("store/log").exists() && !next.exists());

    // The power fails after the store was moved aside and the key was written.
    identity(2).save_in(&next).unwrap();
    fs::rename(data.join("store/log"), data.join("store/log.set-aside-7")).unwrap();
    fs::write(data.join("member/node.key"), "key 2").unwrap();
    install_next_identity(&data).unwrap();
    let loaded = Identity::load(&data).unwrap().unwrap();
    assert_eq!((loaded.member.id, loaded.certificate.as_str()), (2, "certificate 2"));
    assert_eq!(set_aside_stores(&data).len(), 1);

    fs::remove_dir_all(&data).unwrap();
}

#[test]
fn only_proof_of_a_bad_store_triggers_a_rejoin() {
    let open = StoreError::Open;
    let corrupt = OpenError::Corrupt { file: "log-0".into(), offset: 7, what: "a batch is damaged" };
    assert!(untrusted_reason(&open(corrupt)).is_some_and(|why| why.contains("log-0")));
    assert!(untrusted_reason(&StoreError::Untrusted("rolled back".into())).is_some());
    assert!(untrusted_reason(&open(OpenError::Empty)).is_none(), "a missing store may just be unmounted");

    let newer = OpenError::OtherVersion { file: "log-0".into(), version: 9 };
    assert!(untrusted_reason(&open(newer)).is_none());
}
