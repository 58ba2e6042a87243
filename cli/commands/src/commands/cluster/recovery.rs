//! `skein cluster recover`, and the transfers of `skein snapshot`.
//!
//! The agent does the work; this module transfers the files and prints the results.

use std::io::Write;
use std::path::Path;

use api::skein_v1::copies::ImageHealth;
use api::skein_v1::recovery::{Schedule, Survivor, Verdict};
use api::skein_v1::{Endpoint, RecoverRequest, SetupResponse};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use serde_json::Value;

use crate::client::{self, Client, full_body};
use crate::commands::CommandError;
use crate::output;

/// Previews a recovery, or performs it.
pub async fn recover(client: &Client, lost: Vec<String>, yes: bool) -> Result<(), CommandError> {
    let request = RecoverRequest { lost: lost.clone(), really: yes };
    let Verdict { best, unconfirmed, survivors, silent, .. } =
        client.post(&Endpoint::Recover.path(), &request).await?;
    let best = best.name;

    let headers = ["SURVIVOR", "TERM", "INDEX", "CONFIRMED", "TAKEN"].map(String::from);
    let row = |Survivor { name, last: (term, index), commit, .. }: &Survivor| {
        let selection_note = if *name == best { "this log" } else { "" };
        vec![name.clone(), term.to_string(), index.to_string(), commit.to_string(), selection_note.into()]
    };
    output::print(&output::layout(&headers, &survivors.iter().map(row).collect::<Vec<_>>()));
    println!();

    for Survivor { name, failed, .. } in &survivors {
        if let Some(reason) = failed {
            println!("Last attempt:    {name} could not start the recovery: {reason}");
        }
    }

    if !silent.is_empty() {
        println!(
            "Unreachable:     {} (not voters; they rejoin when they are back. Do not run this command on them: it would create a second cluster)",
            silent.join(", ")
        );
    }

    println!("Lost voters:     {}", if lost.is_empty() { "none".into() } else { lost.join(", ") });
    println!(
        "Kept:            all of {best}'s log, including {unconfirmed} entries not known to be committed"
    );

    let missing_nodes =
        if silent.is_empty() { "the lost voters" } else { "the lost voters and the unreachable nodes" };
    println!(
        "May be missing:  writes that only {missing_nodes} had; whether there are any cannot be determined"
    );
    println!("Watches:         must restart (410 Gone); the revision jumps ahead");

    if yes {
        println!(
            "\n{best} is starting the new cluster epoch; the other nodes follow automatically. Check progress with 'skein cluster status'."
        );
    } else {
        let flags: String = lost.iter().map(|name| format!(" --lost {name}")).collect();
        println!("\nNothing was changed. To proceed, run: skein cluster recover{flags} --yes");
    }

    Ok(())
}

/// Formats one entry of the recovery log.
pub fn format_recovery(recovery: &Value) -> String {
    let text = |field: &str| recovery[field].as_str().unwrap_or("?").to_string();
    if recovery["from"] == "backup" {
        return format!("{} from a backup of cluster {}", text("at"), text("cluster"));
    }

    let lost = recovery["lost"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let lost: Vec<&str> = lost.collect();
    let lost = if lost.is_empty() { "none".to_string() } else { lost.join(", ") };

    format!("{} from the log of {}; lost: {lost}", text("at"), text("from"))
}

/// Formats the snapshot schedule.
pub fn format_schedule(Schedule { every_s, keep }: Schedule) -> String {
    let Some(every) = format_interval(every_s) else { return "Snapshots: off.".into() };
    format!("Snapshots: every {every}; each voter keeps {keep} in /var/lib/skein/backups.")
}

/// Formats the interval between backups. `None` if they are off.
pub fn format_interval(seconds: u64) -> Option<String> {
    Some(match seconds {
        0 => return None,
        s if s % 86_400 == 0 => format!("{}d", s / 86_400),
        s if s % 3_600 == 0 => format!("{}h", s / 3_600),
        s => format!("{}m", s / 60),
    })
}

/// Downloads a snapshot to a temporary file, syncs it, and renames it to `file`.
pub async fn save_snapshot(client: &Client, file: &Path) -> Result<(), CommandError> {
    // In the same directory, under a unique name.
    let mut temporary_path = file.as_os_str().to_owned();
    temporary_path.push(format!(".{}.part", std::process::id()));

    let temporary_path = std::path::PathBuf::from(temporary_path);
    let download_result = download(client, &temporary_path).await;
    let write_result =
        download_result.and_then(|bytes| Ok(std::fs::rename(&temporary_path, file).map(|()| bytes)?));
    let bytes = match write_result {
        Ok(bytes) => bytes,
        Err(error) => {
            let _ = std::fs::remove_file(&temporary_path);
            return Err(match error {
                CommandError::Io(error) => {
                    CommandError::Failed(format!("cannot write {}: {error}", file.display()))
                }
                error => error,
            });
        }
    };

    // Otherwise a power loss could undo the rename.
    let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty());
    let sync_result =
        std::fs::File::open(directory.unwrap_or(Path::new("."))).and_then(|directory| directory.sync_all());
    if let Err(error) = sync_result {
        output::warn(&format!(
            "{} could be lost in a power failure in the next few seconds: cannot sync its directory ({error})",
            file.display()
        ));
    }

    println!("{} written, {bytes} bytes. Restore it with 'skein snapshot restore'.", file.display());
    Ok(())
}

async fn download(client: &Client, temporary: &Path) -> Result<u64, CommandError> {
    let mut body = client.stream(&Endpoint::DownloadSnapshot.path(), "application/octet-stream").await?;
    let mut options = std::fs::OpenOptions::new();
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

    let mut file = options.create_new(true).write(true).open(temporary)?;
    let mut bytes = 0;
    let mut synced_bytes = 0;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| client::ClientError::Broken(error.to_string()))?;
        if let Some(chunk) = frame.data_ref() {
            file.write_all(chunk)?;
            bytes += chunk.len() as u64;
        }

        // Sync periodically, because the node's store may be on the same disk.
        if bytes - synced_bytes >= portable::SYNC_INTERVAL_BYTES as u64 {
            file.sync_data()?;
            synced_bytes = bytes;
        }
    }

    file.sync_all()?;
    Ok(bytes)
}

/// Reads a password or another secret from a file, or from standard input as `-`.
pub fn read_secret(path: &Path) -> Result<String, CommandError> {
    let text = if path == Path::new("-") {
        std::io::read_to_string(std::io::stdin())?
    } else {
        std::fs::read_to_string(path).map_err(|cause| CommandError::File { path: path.into(), cause })?
    };

    Ok(text.trim().to_string())
}

/// Reads a recovery key from a file, or from standard input as `-`.
pub fn read_recovery_key(path: &Path) -> Result<String, CommandError> {
    let text = read_secret(path)?;

    let Some(key) = find_key(&text) else {
        return Err(CommandError::Failed(format!(
            "invalid recovery key: {} has no line skein-recovery1.<64 hex digits>, as 'skein init' or \
             'skein cluster recovery-key' printed it",
            path.display()
        )));
    };
    Ok(key.into())
}

/// The key in a text, which may be the whole output of the command that printed it. The agent validates the result.
fn find_key(text: &str) -> Option<&str> {
    let mut words = text.split(|letter: char| !letter.is_ascii_graphic());
    words.find(|word| word.starts_with("skein-recovery"))
}

/// Uploads a snapshot to an agent that belongs to no cluster.
pub async fn restore(
    client: &Client,
    file: &Path,
    name: Option<String>,
    recovery_key: Option<&Path>,
) -> Result<SetupResponse<ImageHealth>, CommandError> {
    let bytes = std::fs::read(file).map_err(|cause| CommandError::File { path: file.into(), cause })?;
    let query = name.map_or_else(String::new, |name| format!("name={}", client::escape(&name)));
    let bytes = Bytes::from(bytes);
    let key = recovery_key.map(read_recovery_key).transpose()?;
    let make_request = || {
        let mut request =
            client::request_builder(Method::POST, &Endpoint::RestoreSnapshot.with_query(&query));
        if let Some(key) = &key {
            request = request.header(api::skein_v1::recovery::RECOVERY_KEY_HEADER, key);
        }
        request.body(full_body(bytes.clone()))
    };

    let body = client.send_with_retries(make_request).await?.into_body();
    let restored: SetupResponse<ImageHealth> = client::decode(client::read_json(body).await?)?;
    println!("{} objects of cluster {} restored.", restored.objects.unwrap_or(0), restored.from);

    Ok(restored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_key_is_found_in_saved_output() {
        for text in
            ["skein-recovery1.ab", "Keep it:\n\n  skein-recovery1.ab\n\n", "\u{feff}skein-recovery1.ab\r\n"]
        {
            assert_eq!(find_key(text), Some("skein-recovery1.ab"));
        }
        assert_eq!(find_key("two\nlines"), None);
    }
}
