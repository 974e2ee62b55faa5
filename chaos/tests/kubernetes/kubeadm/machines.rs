//! Simulated machines on which the commands in `docs/operations` run unchanged. Each has its own host name, addresses,
//! processes, and directories for configuration and state. The machines are made of Linux namespaces, so the tests need
//! root.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use local_cluster::{Process, procfs};

use crate::support::{TIMEOUT, repository};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/kubernetes/kubeadm");

/// Some machines, and the network between them.
pub struct Machines {
    /// This field comes first so that it is dropped first. Dropping it ends all processes of the machines.
    machines: Vec<Machine>,
    network: Process,
    dir: Option<tempfile::TempDir>,
}

pub struct Machine {
    pub name: String,
    pub address: String,
    /// The pid of the machine's init process, as the host sees it. `nsenter` enters the namespaces of this process.
    init_pid: u32,
    _process: Process,
}

impl Machines {
    /// Starts `cp1`, `cp2` and so on. As in the docs, machine `cpN` has two addresses: `10.0.0.1N` for the API server
    /// and the adapter, and `10.0.0.N` for the journal node.
    pub fn start(count: usize, programs: &[PathBuf]) -> Machines {
        let dir = tempfile::Builder::new().prefix("journal-machines-").tempdir().unwrap();
        let mut network = Command::new("unshare");
        network.args(["--net", "sh", "-c", "ip link add lan type bridge && ip link set lan up && exec sleep infinity"]);
        let network = Process::spawn(network, &dir.path().join("network.log")).unwrap();
        let mut machines = Machines { machines: Vec::new(), network, dir: Some(dir) };
        for number in 1..=count {
            let machine = machines.start_one(number, programs);
            machines.machines.push(machine);
        }
        machines
    }

    fn start_one(&self, number: usize, programs: &[PathBuf]) -> Machine {
        let name = format!("cp{number}");
        let home = self.dir().join(&name);
        let mut command = Command::new("unshare");
        command.args(["--fork", "--kill-child", "--pid", "--mount-proc", "--mount", "--uts", "--net"]);
        command.arg(format!("{HERE}/machine")).arg(&home).arg(&name).arg(format!("{HERE}/systemctl")).args(programs);
        let log = self.dir().join(format!("{name}.log"));
        let mut process = Process::spawn(command, &log).unwrap();
        while !home.join("ready").exists() {
            let log = std::fs::read_to_string(&log).unwrap();
            assert!(process.ended().is_none(), "cannot make a machine of namespaces, which needs root: {log}");
            std::thread::sleep(Duration::from_millis(20));
        }
        let init_pid = procfs::children(process.pid())[0];
        let machine = Machine { name, address: format!("10.0.0.1{number}"), init_pid, _process: process };
        let network = self.network.pid();
        let link = format!(
            "ip link add cp{number} type veth peer name eth0 netns {init_pid} && ip link set cp{number} master lan up"
        );
        let linked =
            Command::new("nsenter").args([&format!("--net=/proc/{network}/ns/net"), "sh", "-c", &link]).status();
        assert!(linked.unwrap().success(), "{} has no network", machine.name);
        // Add a default route, because kubeadm takes the machine's address from the interface that has this route.
        machine.run(&format!(
            "ip link set lo up; ip link set eth0 up
             ip address add {}/24 dev eth0; ip address add 10.0.0.{number}/24 dev eth0
             ip route add default via 10.0.0.254",
            machine.address
        ));
        machine
    }

    pub fn all(&self) -> &[Machine] {
        &self.machines
    }

    /// A folder that all machines see.
    pub fn dir(&self) -> &Path {
        self.dir.as_ref().expect("the directory is only taken on drop").path()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        // Keeps the directory of a failed test, because its logs explain the failure.
        if let Some(dir) = self.dir.take_if(|_| std::thread::panicking()) {
            eprintln!("the machines' files are kept: {}", dir.keep().display());
        }
    }
}

impl Machine {
    /// Runs shell commands as root, and returns their output. Panics if they fail.
    pub fn run(&self, commands: &str) -> String {
        let since = Instant::now();
        let (succeeded, output) = self.shell(commands);
        assert!(succeeded, "failed on {}:\n{commands}\n{output}", self.name);
        let first_line = commands.trim().lines().next().unwrap_or_default();
        println!("{:5.1} s  {}# {first_line}", since.elapsed().as_secs_f64(), self.name);
        output
    }

    /// Repeats shell commands until they succeed.
    pub fn wait_for(&self, commands: &str) -> String {
        let since = Instant::now();
        while since.elapsed() < TIMEOUT && !self.shell(commands).0 {
            std::thread::sleep(Duration::from_millis(200));
        }
        self.run(commands)
    }

    pub fn write(&self, file: &str, text: &str) {
        self.run(&format!("cat >{file} <<'END'\n{text}\nEND"));
    }

    fn shell(&self, commands: &str) -> (bool, String) {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init_pid.to_string(), "--pid", "--mount", "--uts", "--net"]);
        command.args(["timeout", "180", "sh", "-ec", &format!("exec 2>&1\ncd /run\n{commands}")]);
        command
            .env("HOME", "/run")
            .env("KUBECONFIG", "/etc/kubernetes/admin.conf")
            .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        let output = command.output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// A page of `docs/operations`.
pub struct Page {
    name: &'static str,
    text: String,
}

impl Page {
    pub fn read(name: &'static str) -> Page {
        let text = std::fs::read_to_string(repository().join("docs/operations").join(name)).unwrap();
        Page { name, text }
    }

    /// Returns the first code block that contains `words`. If there is none, returns the first inline code span that
    /// contains `words`.
    pub fn code(&self, words: &str) -> String {
        let spans =
            self.text.split('`').skip(1).step_by(2).map(|span| span.split_whitespace().collect::<Vec<_>>().join(" "));
        let found = self.blocks().into_iter().chain(spans).find(|code| code.contains(words));
        found.unwrap_or_else(|| panic!("{} has no code with {words:?}", self.name))
    }

    /// All code blocks: fenced, or indented by four or more spaces.
    fn blocks(&self) -> Vec<String> {
        let mut blocks = vec![String::new()];
        let mut fenced = false;
        let mut margin = 0;
        for line in self.text.lines() {
            let indentation = line.len() - line.trim_start().len();
            let fence = line.trim_start().starts_with("```");
            fenced ^= fence;
            if fence || !(fenced || indentation >= 4) {
                blocks.push(String::new());
            } else if let Some(block) = blocks.last_mut() {
                if block.is_empty() {
                    margin = indentation;
                }
                block.push_str(line.get(margin..).unwrap_or_default());
                block.push('\n');
            }
        }
        blocks
    }
}
