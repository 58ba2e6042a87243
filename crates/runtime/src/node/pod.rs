//! The in-memory state of one pod: its shim, its containers' states, and the lock that serializes changes to
//! it. An older "running" event never overwrites an exit.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use images::durable;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::client::Shim;
use super::exec_files::ExecFiles;
use super::file_system::Copies;
use crate::ids::ContainerName;
use crate::paths::PodPaths;
use crate::spec::PodSpec;
use crate::state::{ContainerState, ContainerStatus, Exit, PodState, Started};

pub(crate) struct Pod {
    pub paths: PodPaths,
    /// Held during create, start and remove, but never while waiting for a container to exit.
    pub change_lock: tokio::sync::Mutex<()>,
    /// True during [`super::Runtime::while_frozen`].
    pub is_briefly_frozen: watch::Sender<bool>,
    pub copies: Copies,
    pub exec_files: ExecFiles,
    locked: Mutex<State>,
    /// Incremented on every change, to wake waiters.
    version: watch::Sender<u64>,
}

struct State {
    spec: PodSpec,
    shim: Option<Arc<Shim>>,
    released: bool,
    /// Boxed, because a map reserves room for eleven entries, and a finished pod keeps it.
    containers: BTreeMap<ContainerName, Box<ContainerState>>,
}

impl Pod {
    pub fn new(spec: PodSpec, paths: PodPaths) -> Self {
        let initial_state = State { spec, shim: None, released: false, containers: BTreeMap::new() };
        let changing = tokio::sync::Mutex::default();
        Self {
            exec_files: ExecFiles::new(paths.clone()),
            paths,
            change_lock: changing,
            is_briefly_frozen: watch::Sender::new(false),
            copies: Copies::default(),
            locked: Mutex::new(initial_state),
            version: watch::Sender::new(0),
        }
    }

    pub fn state(&self) -> PodState {
        let current = self.locked();
        let containers = current.containers.values().map(|state| (**state).clone()).collect();
        PodState {
            spec: current.spec.clone(),
            sandboxed: current.shim.is_some(),
            released: current.released,
            containers,
        }
    }

    pub fn spec(&self) -> PodSpec {
        self.locked().spec.clone()
    }

    pub fn set_spec(&self, spec: PodSpec) {
        self.locked().spec = spec;
    }

    /// Changes the spec and its record. The caller must hold `change_lock`. Blocks.
    pub fn update_spec(&self, change: impl FnOnce(&mut PodSpec)) -> io::Result<()> {
        let old = self.spec();
        let mut new = old.clone();
        change(&mut new);

        if new != old {
            durable::write_json(&self.paths.spec(), &new)?;
            self.set_spec(new);
        }
        Ok(())
    }

    pub fn container(&self, name: &ContainerName) -> Option<ContainerState> {
        self.locked().containers.get(name).map(|state| (**state).clone())
    }

    pub fn shim(&self) -> Option<Arc<Shim>> {
        self.locked().shim.clone()
    }

    pub fn set_shim(&self, shim: Option<Arc<Shim>>) {
        // Drop the old shim outside the lock. This aborts its reader task.
        let old = std::mem::replace(&mut self.locked().shim, shim);
        drop(old);
        self.notify();
    }

    pub fn set_released(&self, released: bool) {
        self.locked().released = released;
        self.notify();
    }

    pub fn set_container(&self, state: ContainerState) {
        self.locked().containers.insert(state.name.clone(), Box::new(state));
        self.notify();
    }

    pub fn remove_container(&self, name: &ContainerName) {
        self.locked().containers.remove(name);
        self.notify();
    }

    pub fn record_start(&self, name: &ContainerName, started: Started) {
        if let Some(state) = self.locked().containers.get_mut(name)
            && matches!(state.status, ContainerStatus::Creating)
        {
            state.status = ContainerStatus::Running(started);
        }
        self.notify();
    }

    /// Records an attempt's exit. Returns `false` if it was already recorded or the attempt is not the current one.
    pub fn record_exit(&self, name: &ContainerName, attempt: u32, exit: &Exit) -> bool {
        let mut current = self.locked();
        let Some(state) = current.containers.get_mut(name).filter(|state| state.attempt == attempt) else {
            return false;
        };
        if matches!(state.status, ContainerStatus::Exited(_)) {
            return false;
        }

        state.status = ContainerStatus::Exited(exit.clone());
        drop(current);
        self.notify();

        true
    }

    /// Waits for the container to exit. Returns `None` if it has been removed.
    pub async fn wait_for_exit(&self, name: &ContainerName) -> Option<Exit> {
        let mut version = self.version.subscribe();
        loop {
            version.borrow_and_update();
            match self.container(name)?.status {
                ContainerStatus::Exited(exit) => return Some(exit),
                ContainerStatus::Creating | ContainerStatus::Running(_) => {}
            }

            if version.changed().await.is_err() {
                return None;
            }
        }
    }

    /// Waits for this attempt's exit code. Returns `None` if the attempt has been replaced or removed.
    pub async fn wait_for_exit_code(&self, name: &ContainerName, attempt: u32) -> Option<i32> {
        let mut version = self.version.subscribe();
        loop {
            version.borrow_and_update();
            let state = self.container(name).filter(|state| state.attempt == attempt)?;
            if let ContainerStatus::Exited(exit) = state.status {
                return Some(exit.code);
            }
            version.changed().await.ok()?;
        }
    }

    fn notify(&self) {
        self.version.send_modify(|version| *version += 1);
    }

    fn locked(&self) -> MutexGuard<'_, State> {
        self.locked.lock()
    }
}
