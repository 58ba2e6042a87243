//! A delay line for the frames that leave a switch port. Rules divert them to a tap device, threads hold them
//! for a while, and another rule sends them on. Unlike netem, it needs no optional queueing discipline.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::error::{ClusterError, io_error};
use crate::{clock, namespace, sys};

/// Frames beyond this are dropped, as by a full router.
const QUEUE_FRAMES: usize = 20_000;

pub struct DelayLine {
    switch: OwnedFd,
    port: String,
    tap: String,
    latency: Arc<Latency>,
}

#[derive(Default)]
struct Latency {
    delay_ms: AtomicU64,
    jitter_ms: AtomicU64,
}

impl DelayLine {
    pub fn create(switch: &OwnedFd, port: &str) -> Result<DelayLine, ClusterError> {
        let tap_error = io_error("create a tap device for the delay");
        let tap = format!("delay-{port}");
        let file = namespace::within(switch.as_fd(), || sys::create_tap(&tap)).and_then(|file| file);
        let file = file.map_err(&tap_error)?;
        let switch = switch.try_clone().map_err(&tap_error)?;
        let line = DelayLine { switch, port: port.to_owned(), tap, latency: Arc::default() };
        namespace::ip(&line.switch, &format!("link set {} txqueuelen {QUEUE_FRAMES} up\n", line.tap))?;
        start_threads(file, Arc::clone(&line.latency)).map_err(tap_error)?;

        Ok(line)
    }

    pub fn set_delay(&self, delay: Duration) {
        self.latency.delay_ms.store(delay.as_millis() as u64, Ordering::Relaxed);
    }

    /// Adds a random time up to this to each frame's delay. Frames keep their order.
    pub fn set_jitter(&self, jitter: Duration) {
        self.latency.jitter_ms.store(jitter.as_millis() as u64, Ordering::Relaxed);
    }

    /// The packet mark distinguishes already delayed frames from new ones.
    pub fn rules(&self) -> String {
        let DelayLine { port, tap, .. } = self;
        format!(
            "table netdev faults {{
               chain hold_{port} {{ type filter hook egress device \"{port}\" priority 0; meta mark != 1 fwd to \"{tap}\"; }}
               chain release_{port} {{ type filter hook ingress device \"{tap}\" priority 0; meta mark set 1 fwd to \"{port}\"; }}
             }}\n"
        )
    }
}

impl Drop for DelayLine {
    /// Deleting the device fails the read, which ends both threads.
    fn drop(&mut self) {
        let _ = namespace::ip(&self.switch, &format!("link del {}\n", self.tap));
    }
}

fn start_threads(mut tap: File, latency: Arc<Latency>) -> io::Result<()> {
    let (queue, delayed_frames) = mpsc::sync_channel::<(Instant, Vec<u8>)>(QUEUE_FRAMES);
    let mut writer = tap.try_clone()?;
    clock::thread("testbed-release", move || {
        for (due_at, frame) in delayed_frames {
            std::thread::sleep(due_at.saturating_duration_since(clock::now()));
            let _ = writer.write(&frame);
        }
    })?;

    clock::thread("testbed-hold", move || {
        let mut buffer = vec![0; 1 << 16];
        let mut rng = StdRng::seed_from_u64(0);
        loop {
            let length = match tap.read(&mut buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => return,
            };

            let jitter = rng.random_range(0..=latency.jitter_ms.load(Ordering::Relaxed));
            let due_at =
                clock::now() + Duration::from_millis(latency.delay_ms.load(Ordering::Relaxed) + jitter);
            let _ = queue.try_send((due_at, buffer[..length].to_vec()));
        }
    })
    .map(drop)
}
