//! A client that opens a new connection 20 times a second, however long the earlier ones wait.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use scenario::session::StopOnDrop;
use testbed::clock;

use crate::support::world::World;

const INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(60);

/// One request of a series.
pub type Request<'a> = Box<dyn Fn() -> Result<(), String> + Sync + 'a>;

#[derive(Debug)]
pub struct Attempt {
    /// The index of its request.
    pub series: usize,
    pub started: Instant,
    pub took: Duration,
    pub result: Result<(), String>,
}

/// A GET that must get the status 200.
pub fn get(stream: io::Result<TcpStream>, host: &str) -> Result<(), String> {
    let exchange = || {
        let mut stream = stream?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("GET / HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes())?;
        io::read_to_string(stream.take(1 << 20))
    };

    let response = exchange().map_err(|error| error.to_string())?;
    if response.split(' ').nth(1) == Some("200") { Ok(()) } else { Err(format!("{response:.40}")) }
}

pub fn from_outside<'a>(world: &'a World, address: SocketAddr, host: &'a str) -> Request<'a> {
    Box::new(move || get(world.testbed.outside().connect(address, TIMEOUT), host))
}

/// Sends the requests in turn, before, during and after `action`. Returns the attempts, and the result of the action.
pub fn during<T>(world: &World, requests: &[Request<'_>], action: impl FnOnce() -> T) -> (Vec<Attempt>, T) {
    for request in requests {
        world.until("the request succeeds", || request().is_ok());
    }

    let attempts = Mutex::new(Vec::new());
    let stop = AtomicBool::new(false);
    let until_each_has_run = || {
        let now = clock::now();
        world.until("new requests end", || {
            let attempts = attempts.lock().unwrap();
            let is_new = |attempt: &Attempt, series| attempt.series == series && attempt.started >= now;
            (0..requests.len()).all(|series| attempts.iter().any(|attempt| is_new(attempt, series)))
        });
    };

    let outcome = clock::threads(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            for (series, request) in requests.iter().enumerate().cycle() {
                let attempts = &attempts;
                scope.spawn(move || {
                    let started = clock::now();
                    let result = request();
                    attempts.lock().unwrap().push(Attempt {
                        series,
                        started,
                        took: started.elapsed(),
                        result,
                    });
                });

                if clock::observe(INTERVAL, INTERVAL, || stop.load(Ordering::Relaxed).then_some(())).is_some()
                {
                    return;
                }
            }
        });

        until_each_has_run();
        let outcome = action();
        until_each_has_run();
        outcome
    });

    (attempts.into_inner().unwrap(), outcome)
}

/// Asserts that no attempt failed that began at `since` or later.
#[track_caller]
pub fn assert_none_failed(attempts: &[Attempt], since: Instant) {
    let failed = attempts.iter().filter(|attempt| attempt.started >= since && attempt.result.is_err());
    let lines: Vec<String> = failed
        .map(|Attempt { series, started, took, result }| {
            format!("series {series} at {:?}, after {took:?}: {result:?}", *started - since)
        })
        .collect();

    assert!(lines.is_empty(), "{} of {} failed:\n{}", lines.len(), attempts.len(), lines.join("\n"));
}
