//! Tests who can open the keyring, and that its stored form reveals no secrets.

use super::*;

fn key(byte: u8) -> SealKey {
    SealKey::from_bytes([byte; 32])
}

fn fresh_from(start: u8) -> impl FnMut() -> [u8; 32] {
    let mut next = start;
    move || {
        next += 1;
        [next; 32]
    }
}

fn ring() -> (Ring, Secrets) {
    let secrets = Secrets::new("-----BEGIN PRIVATE KEY-----".into(), [7; 32]);
    let holders = SealKeys::from([(NodeId(1), key(1).public()), (NodeId(2), key(2).public())]);
    let ring = Ring::seal("c", &secrets, &holders, Some(key(9).public()), fresh_from(100)).unwrap();
    (ring, secrets)
}

#[test]
fn only_holders_and_the_recovery_key_can_open_the_keyring() {
    let (ring, secrets) = ring();
    assert_eq!(ring.open("c", NodeId(1), &key(1)).as_ref(), Ok(&secrets));
    assert_eq!(ring.open("c", NodeId(2), &key(2)).as_ref(), Ok(&secrets));
    assert_eq!(ring.open_by_recovery("c", &key(9)).as_ref(), Ok(&secrets));
    assert_eq!(ring.open("c", NodeId(3), &key(3)), Err(OpenError::NotAHolder));
    assert_eq!(ring.open("c", NodeId(1), &key(2)), Err(OpenError::Sealed));
    assert_eq!(ring.open("d", NodeId(1), &key(1)), Err(OpenError::Sealed), "another cluster");
    assert_eq!(ring.open_by_recovery("c", &key(1)), Err(OpenError::Sealed));
}

#[test]
fn a_wrap_is_bound_to_its_holder() {
    let (mut ring, _) = ring();
    ring.wraps[1].sealed = ring.wraps[0].sealed.clone();
    assert_eq!(ring.open("c", NodeId(2), &key(1)), Err(OpenError::Sealed));
}

#[test]
fn the_stored_form_round_trips_and_reveals_no_secret() {
    let (ring, _) = ring();
    let text = serde_json::to_string(&ring).unwrap();
    assert_eq!(serde_json::from_str::<Ring>(&text).unwrap(), ring);
    assert!(!text.contains("PRIVATE KEY") && !text.contains("7,7,7"));
    assert_eq!(ring.holders().keys().copied().collect::<Vec<_>>(), [NodeId(1), NodeId(2)]);
    assert_eq!(ring.recovery(), Some(key(9).public()));
}

#[test]
fn a_newer_keyring_version_is_reported() {
    let (mut ring, _) = ring();
    ring.version = 2;
    assert_eq!(ring.open("c", NodeId(1), &key(1)), Err(OpenError::Newer(2)));
}

#[test]
fn a_recovery_key_round_trips_through_its_text_form() {
    let text = recovery_text(&key(5));
    assert_eq!(recovery_key(&format!("{}\n", *text)).unwrap().public(), key(5).public());
    for wrong in ["", "skein-recovery1.", "skein-recovery1.00", &text[..text.len() - 1]] {
        assert!(recovery_key(wrong).is_none(), "{wrong}");
    }
}

#[test]
fn the_sealing_key_persists_and_only_root_can_read_it() {
    use std::os::unix::fs::PermissionsExt;

    let directory = std::env::temp_dir().join(format!("skein-seal-{}", std::process::id()));
    let first = load_or_create_seal_key(&directory).unwrap().public();
    assert_eq!(load_or_create_seal_key(&directory).unwrap().public(), first);

    let mode = std::fs::metadata(directory.join("member").join(SEAL_KEY_FILE)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    std::fs::remove_dir_all(&directory).unwrap();
}
