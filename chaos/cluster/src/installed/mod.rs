//! Machines on which a test installs the product as an operator does: from the package's files,
//! with the commands of the pages in `docs/`, and with the addresses that those pages use.
//!
//! ```no_run
//! # async fn example() -> anyhow::Result<()> {
//! # use local_cluster::installed::{DocPage, Site};
//! let Some(site) = Site::new() else { return Ok(()) };
//! let cp1 = site.machine("cp1", &["10.0.0.11", "10.0.0.1"]).await?;
//! let install = DocPage::read("standalone/install.md");
//! cp1.shell().run(&install.block("1. The machines", "apt-get install")).await?;
//! # Ok(())
//! # }
//! ```
//!
//! A [`Machine`] has its own namespaces for network, mounts, processes and host name. It has the
//! host's programs, and its own users and files. Its `apt-get` and `systemctl` are stand-ins, which
//! read the package's list of files and the shipped units. They and the script that boots a machine
//! are in `chaos/cluster/shim/machine/`.
//!
//! | On each machine | Holds |
//! |---|---|
//! | `/root` | the working directory of a [`Shell`], with the package. All machines share it, in place of `scp` |
//! | `/mnt` | a directory that all machines share, in place of a file server |
//! | [`RELEASE`] | the unpacked archive of a release, with this build's programs |
//! | `/var/log/NAME.log` | the output of the service `NAME` |
//!
//! The kernel ends all processes of a machine with its first one, and that one ends with the test's
//! process.

mod machine;
mod page;

use std::cell::RefCell;
use std::fs::{DirBuilder, File};
use std::io;
use std::marker::PhantomData;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::process::Command;

use anyhow::anyhow;
use tempfile::TempDir;

pub use machine::{Machine, Shell};
pub use page::DocPage;

use crate::peers::repository;
use crate::skipped::skipped;
use crate::tool::run;

/// The directory of the unpacked release on each machine.
pub const RELEASE: &str = concat!(
    "/opt/kube-journal-",
    env!("CARGO_PKG_VERSION"),
    "-linux-amd64"
);

/// The network 10.0.0.0/16, and the machines on it. Dropping it destroys them. If a test fails, it
/// also prints the ends of their logs, and keeps their directories.
///
/// The thread that creates a site moves into the site's network, with the address 10.0.0.254, until
/// the site is dropped. So the test's clients reach the machines, if they run on that thread, as
/// all tasks of a `#[tokio::test]` do.
#[derive(Debug)]
pub struct Site {
    machines: RefCell<Vec<Machine>>,
    /// The network namespace that the thread came from.
    outside: File,
    /// The site's own network namespace, which must last even if the thread enters a machine's.
    _inside: File,
    dir: TempDir,
    _stays_on_its_thread: PhantomData<*const ()>,
}

impl Site {
    /// Returns `None`, and reports a skipped test, if this host cannot have machines. Build the
    /// peers that the test needs first, because a site has no way to a registry.
    pub fn new() -> Option<Site> {
        let why = |error| skipped(&format!("there can be no machines on this host: {error:#}"));
        Site::create().map_err(why).ok()
    }

    fn create() -> anyhow::Result<Site> {
        run(&mut Command::new(
            repository().join(".ci/peers/machine-tools"),
        ))
        .map_err(|printed| anyhow!(printed))?;
        // This may run cargo, which needs the host's network.
        machine::programs()?;
        let dir = tempfile::Builder::new().prefix("site-").tempdir()?;
        DirBuilder::new()
            .mode(0o700)
            .create(dir.path().join("root"))?;
        std::fs::create_dir(dir.path().join("mnt"))?;
        let outside = File::open("/proc/thread-self/ns/net")?;
        enter_network(None)?;
        let _inside = File::open("/proc/thread-self/ns/net")?;
        let site = Site {
            machines: RefCell::default(),
            outside,
            _inside,
            dir,
            _stays_on_its_thread: PhantomData,
        };
        ip(
            "ip link set lo up; ip link add name bridge0 up type bridge; ip address add 10.0.0.254/16 dev bridge0",
        )?;
        Ok(site)
    }

    /// Boots a new machine with this host name and these addresses. Nothing of the product is
    /// installed on it. It may take the name and the addresses of a machine that was destroyed.
    pub async fn machine(&self, name: &str, addresses: &[&str]) -> anyhow::Result<Machine> {
        let number = self.machines.borrow().len();
        let home = self.dir.path().join(format!("{number}-{name}"));
        let machine = Machine::boot(name, addresses, home, self.dir.path()).await?;
        self.machines.borrow_mut().push(machine.clone());
        let link = format!("machine{number}");
        let pid = machine.pid();
        ip(&format!(
            "ip link add name {link} up master bridge0 type veth peer name eth0 netns {pid}"
        ))?;
        let addresses: String = addresses
            .iter()
            .map(|at| format!("ip address add {at}/16 dev eth0; "))
            .collect();
        // With `arp_notify`, the others learn at once that an address has moved to a new machine.
        let up = "echo 1 >/proc/sys/net/ipv4/conf/eth0/arp_notify; ip link set lo up; ip link set eth0 up";
        machine.shell().run(&format!("{addresses}{up}")).await?;
        Ok(machine)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.machines.get_mut().iter().for_each(Machine::destroy);
        // If this fails, the thread stays in a network without other hosts, which harms nothing.
        let _ = enter_network(Some(&self.outside));
        if std::thread::panicking() {
            self.machines
                .get_mut()
                .iter()
                .for_each(|machine| println!("{}", machine.log_ends()));
            println!(
                "the site's directory is kept: {}",
                self.dir.path().display()
            );
            self.dir.disable_cleanup(true);
        }
    }
}

/// Runs commands of `ip` in the network of this thread.
fn ip(script: &str) -> anyhow::Result<()> {
    let printed = run(Command::new("sh")
        .args(["-ec", script])
        .env("PATH", machine::PATH));
    printed
        .map(drop)
        .map_err(|printed| anyhow!("{script}: {printed}"))
}

/// Moves this thread into a network namespace, or into a new one.
#[allow(unsafe_code)]
fn enter_network(namespace: Option<&File>) -> io::Result<()> {
    // SAFETY: neither call accesses memory, and the file is open.
    let result = unsafe {
        match namespace {
            Some(file) => libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET),
            None => libc::unshare(libc::CLONE_NEWNET),
        }
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
