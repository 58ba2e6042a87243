//! `testbed random-user`: one fixed seed, the sabotage of each check, and the sequences of its findings.

use super::{Run, new_directory, run_testbed};

fn play(name: &str, args: &[&str]) -> Run {
    let directory = new_directory(&format!("user-{name}"));
    let run = run_testbed(&directory.0, &[&["random-user"], args].concat());

    println!("{}", run.output);
    run
}

fn expect_pass(name: &str, sequence: &str) {
    assert_eq!(play(name, &["--shorten", "0", "--sequence", sequence]).code, Some(0));
}

/// `make test` installs no Compose, so this has no stack.
#[test]
fn fixed_seed_passes() {
    let run = play("fixed", &["--seed", "1", "--steps", "8", "--omit", "add-service", "--shorten", "0"]);
    assert_eq!(run.code, Some(0));
}

/// These need Compose, which `scripts/setup.sh programs` installs.
mod slow {
    use super::*;

    #[test]
    fn each_check_notices_its_sabotage() {
        for check in ["returns", "one-writer", "kept", "dry-run", "exit-code"] {
            let run = play(
                check,
                &["--sabotage", check, "--shorten", "0", "--sequence", "add-service:5 preview build deploy"],
            );

            assert_eq!(run.code, Some(1));
            assert!(run.output.contains(&format!(": check {check}: ")));
        }
    }

    #[test]
    fn failure_is_shortened_and_printed_as_commands() {
        let run = play("shortened", &["--sabotage", "kept", "--sequence", "prune-rest apply prune-volumes"]);

        assert!(run.output.contains("\nskein apply --prune"));
        assert!(run.output.contains("--sequence 'apply:0'"));
    }

    #[test]
    fn dry_run_of_an_apply_lists_the_config_map_that_it_prunes() {
        expect_pass("preview", "apply apply preview apply apply");
    }

    #[test]
    fn rollback_after_a_reboot_returns_to_the_revision_that_ran() {
        expect_pass("reboot", "add-service:37332 deploy:2 undo-service kill:61600 deploy-broken:58805");
    }
}
