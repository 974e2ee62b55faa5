//! Compares the output of etcdctl for an adapter with its output for etcd. Only ids, addresses,
//! sizes and times may differ.

use local_cluster::members::{Program, stock};
use local_cluster::{Deployment, eventually};
use serde_json::Value;

use crate::support::{Etcdctl, RunningCommand};

#[tokio::test]
async fn etcdctl_prints_the_same_for_an_adapter_and_etcd() {
    let Some(stock) = stock("3.7") else { return };
    let etcd = Deployment::drop_in(1)
        .stock(stock)
        .start_as(Program::Stock)
        .await
        .unwrap();
    let deployment = Deployment::ephemeral().start().await.unwrap();
    let (Some(theirs), Some(ours)) = (Etcdctl::of(&etcd), Etcdctl::of(&deployment)) else {
        return;
    };
    let mut pair = Pair {
        sides: [Side::of(theirs), Side::of(ours)],
        compared: 0,
        differences: Vec::new(),
    };
    compare(&mut pair).await;
    println!("    etcdctl: {} outputs compared", pair.compared);
    assert!(
        pair.differences.is_empty(),
        "{}",
        pair.differences.join("\n")
    );
    deployment.stop().await.unwrap();
}

async fn compare(pair: &mut Pair) {
    keys(pair);
    transactions(pair);
    watches(pair);
    past(pair);
    members(pair);
    maintenance(pair);
    leases(pair);
    locks(pair);
    mirrors(pair).await;
}

/// One of the two servers that are compared: etcd, or the adapter.
struct Side {
    ctl: Etcdctl,
    ids: Placeholders,
}

impl Side {
    fn of(ctl: Etcdctl) -> Side {
        let list: Value =
            serde_json::from_str(&ctl.stdout(&["member", "list", "-w", "json"])).unwrap();
        let member = &list["members"][0];
        let mut ids = Placeholders::default();
        ids.number(list["header"]["cluster_id"].as_u64().unwrap(), "CLUSTER");
        ids.number(member["ID"].as_u64().unwrap(), "MEMBER");
        ids.text(member["peerURLs"][0].as_str().unwrap(), "PEER");
        ids.text(member["clientURLs"][0].as_str().unwrap(), "CLIENT");
        ids.text(ctl.endpoints(), "ENDPOINT");
        // Replace the member's name only together with the text around it, because the name is
        // short and may occur elsewhere in the output by chance.
        let name = member["name"].as_str().unwrap();
        ids.text(&format!("started, {name},"), "started, NAME,");
        ids.text(&format!("\"name\":\"{name}\""), "\"name\":NAME");
        ids.text(&format!("\"Name\" : \"{name}\""), "\"Name\" : NAME");
        ids.text(&format!("{name}=PEER"), "NAME=PEER");
        Side { ctl, ids }
    }

    fn normalized(&self, output: &str) -> String {
        let output = self.ids.replaced(output);
        output
            .lines()
            .filter(|line| !line.starts_with("{\"level\""))
            .map(|line| without_times(line) + "\n")
            .collect()
    }

    /// If the argument is a placeholder, returns this side's id for it. Otherwise returns the
    /// argument unchanged.
    fn argument(&self, placeholder: &str) -> String {
        self.ids.id(placeholder).unwrap_or(placeholder).to_owned()
    }

    /// The exit code, standard output and standard error.
    fn outcome(&self, args: &[&str], input: &str) -> (Option<i32>, String, String) {
        let args: Vec<_> = args.iter().map(|arg| self.argument(arg)).collect();
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        let output = self.ctl.outcome(&args, input);
        (
            output.status.code(),
            lossy(&output.stdout),
            lossy(&output.stderr),
        )
    }
}

/// Values that differ between the two sides, each paired with a placeholder. The placeholders
/// replace the values before outputs are compared.
#[derive(Default)]
struct Placeholders(Vec<(String, String)>);

impl Placeholders {
    fn text(&mut self, actual: &str, placeholder: &str) {
        self.0.push((actual.to_owned(), placeholder.to_owned()));
    }

    /// Adds every form in which etcdctl may print an id: hexadecimal (plain, or padded with zeros
    /// or blanks) and decimal (unsigned or signed).
    fn number(&mut self, actual: u64, placeholder: &str) {
        self.text(&format!("{actual:016x}"), placeholder);
        self.text(&format!(" {actual:>16x}"), &format!(" {placeholder}"));
        self.text(&format!("{actual:x}"), placeholder);
        self.text(&actual.to_string(), placeholder);
        self.text(&(actual as i64).to_string(), placeholder);
    }

    /// The id that `placeholder` stands for.
    fn id(&self, placeholder: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(_, name)| name == placeholder)
            .map(|(actual, _)| actual.as_str())
    }

    fn replaced(&self, output: &str) -> String {
        self.0
            .iter()
            .fold(output.to_owned(), |output, (actual, placeholder)| {
                output.replace(actual, placeholder)
            })
    }
}

/// In hexadecimal, one id in sixteen begins with a zero. Depending on the command, etcdctl prints
/// that zero, omits it, or prints a blank instead. The placeholder must replace each of these
/// forms.
#[test]
fn short_ids_are_replaced_too() {
    for id in [u64::MAX, 0x0fed_cba9_8765_4321, 0x00ab_cdef, 7 << 60] {
        let mut ids = Placeholders::default();
        ids.number(id, "ID");
        let output = format!(
            "added to {id:16x}; {id:x}, {id:016x}; \"id\":{id}, {}",
            id as i64
        );
        assert_eq!(ids.replaced(&output), "added to ID; ID, ID; \"id\":ID, ID");
    }
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Removes durations and remaining lease times from a line. Also sorts the keys of a lease, because
/// etcd lists them in random order.
fn without_times(line: &str) -> String {
    let mut line = line.to_owned();
    if let Some(at) = line.find("took ") {
        line.truncate(at);
    }
    if let Some(from) = line.find("remaining(")
        && let Some(length) = line[from..].find("s)")
    {
        line.replace_range(from..from + length, "remaining(SOME");
    }
    const KEYS: &str = "attached keys([";
    if let Some(from) = line.find(KEYS).map(|at| at + KEYS.len())
        && let Some(length) = line[from..].find(']')
    {
        let mut keys: Vec<_> = line[from..from + length].split(' ').collect();
        keys.sort_unstable();
        let keys = keys.join(" ");
        line.replace_range(from..from + length, &keys);
    }
    line
}

struct Pair {
    sides: [Side; 2],
    compared: usize,
    /// Differences that were found.
    differences: Vec<String>,
}

impl Pair {
    /// Runs the command on both sides, compares the results, and returns the output for etcd.
    fn same(&mut self, args: &[&str]) -> String {
        self.same_with_input(args, "")
    }

    fn same_with_input(&mut self, args: &[&str], input: &str) -> String {
        let outcomes = self.sides.each_ref().map(|side| {
            let (code, out, error_text) = side.outcome(args, input);
            (code, side.normalized(&out), side.normalized(&error_text))
        });
        self.compare(args, &outcomes);
        let [(_, etcd, _), _] = outcomes;
        etcd
    }

    fn compare<T: PartialEq + std::fmt::Debug>(&mut self, args: &[&str], [etcd, adapter]: &[T; 2]) {
        self.compared += 1;
        if etcd != adapter {
            self.differences.push(format!(
                "etcdctl {args:?}\n  etcd:    {etcd:?}\n  adapter: {adapter:?}"
            ));
        }
    }

    /// Runs a command that prints an id chosen by the server, and compares the results. `word` is
    /// the index of the id among the words of the output. From now on, the given placeholder stands
    /// for that id.
    fn same_with_new_id(&mut self, args: &[&str], word: usize, placeholder: &str) {
        let outcomes = self.sides.each_mut().map(|side| {
            let (code, out, _) = side.outcome(args, "");
            let id = out
                .split_whitespace()
                .nth(word)
                .unwrap_or_else(|| panic!("etcdctl {args:?}: {out}"))
                .to_owned();
            side.ids
                .number(u64::from_str_radix(&id, 16).unwrap(), placeholder);
            (code, side.normalized(&out))
        });
        self.compare(args, &outcomes);
    }

    /// Starts a long-running command on both sides.
    fn begin(&self, args: &[&str]) -> [RunningCommand; 2] {
        self.sides
            .each_ref()
            .map(|side| RunningCommand::begin(&side.ctl, args))
    }

    fn same_lines(&mut self, running: &[RunningCommand; 2], count: usize) {
        let outputs = running.each_ref().map(|running| running.next(count));
        self.compare(&["running command"], &outputs);
    }
}

fn keys(pair: &mut Pair) {
    pair.same(&["put", "greeting", "hello"]);
    pair.same(&["put", "greeting", "again", "--prev-kv"]);
    pair.same(&["put", "greeting", "again", "--prev-kv", "-w", "json"]);
    pair.same(&["put", "greeting", "again", "-w", "fields"]);
    pair.same(&["put", "greeting", "--ignore-value"]);
    pair.same(&["put", "missing", "--ignore-value"]);
    pair.same(&["put", "greeting", "x", "--ignore-lease"]);
    pair.same(&["put", "greeting", "x", "--lease", "123"]);
    pair.same_with_input(&["put", "from-stdin"], "what was read");
    pair.same(&["put"]);
    pair.same(&["put", "", "x"]);
    for (key, value) in [
        ("k/a", "3"),
        ("k/b", "1"),
        ("k/c", "2"),
        ("k/b", "1"),
        ("l", ""),
    ] {
        pair.same(&["put", key, value]);
    }
    for format in ["simple", "json", "fields"] {
        pair.same(&["get", "k/", "--prefix", "-w", format]);
    }
    for flags in [
        &["--prefix", "--keys-only"][..],
        &["--prefix", "--count-only", "-w", "fields"],
        &["--prefix", "--print-value-only"],
        &["--prefix", "--limit", "2", "-w", "json"],
        &["--prefix", "--hex"],
        &["--prefix", "--order", "DESCEND", "--sort-by", "KEY"],
        &["--prefix", "--order", "ASCEND", "--sort-by", "VALUE"],
        &["--prefix", "--order", "DESCEND", "--sort-by", "CREATE"],
        &["--prefix", "--order", "ASCEND", "--sort-by", "MODIFY"],
        &[
            "--prefix",
            "--order",
            "ASCEND",
            "--sort-by",
            "VERSION",
            "--limit",
            "1",
        ],
        &["--prefix", "--sort-by", "VALUE"],
        &["--prefix", "--consistency", "s"],
        &["--from-key"],
        &["--from-key", "--prefix"],
        &["--rev", "100000"],
        &["--rev", "3"],
        &["k/c"],
    ] {
        pair.same(&[&["get", "k/"], flags].concat());
    }
    pair.same(&["get", ""]);
    pair.same(&["get", "", "--prefix", "--keys-only"]);
    pair.same(&["get", "", "--from-key", "--count-only", "-w", "json"]);
    pair.same(&["del", "k/a", "--prev-kv"]);
    pair.same(&["del", "k/a"]);
    pair.same(&["del", "k/", "--prefix", "--prev-kv", "-w", "json"]);
    pair.same(&["del", "k", "l"]);
    pair.same(&["del", ""]);
    pair.same(&["del", "", "--from-key", "-w", "fields"]);
}

fn transactions(pair: &mut Pair) {
    pair.same(&["put", "t", "1"]);
    for input in [
        "value(\"t\") = \"1\"\n\nput t 2\nput u 9\n\nget t\n\n",
        "value(\"t\") = \"1\"\n\nput t 3\n\nget t\nget u\n\n",
        "mod(\"t\") > \"0\"\nver(\"none\") = \"0\"\ncreate(\"t\") != \"1\"\n\nget u\ndel u\n\n\n",
        "ver(\"t\") > \"1\"\n\ndel u t\n\nget t\n\n",
        "value(\"t\") < \"3\"\n\n\n\n",
        "\nput t 1\nput t 2\n\n\n",
    ] {
        pair.same_with_input(&["txn"], input);
        pair.same_with_input(&["txn", "-w", "json"], input);
    }
    pair.same(&["get", "", "--prefix", "-w", "json"]);
}

fn watches(pair: &mut Pair) {
    let watch = pair.begin(&["watch", "w/", "--prefix", "--prev-kv", "--rev", "1"]);
    let values = pair.begin(&[
        "watch",
        "w/1",
        "-w",
        "fields",
        "--rev",
        "1",
        "--",
        "sh",
        "-c",
        "echo $ETCD_WATCH_VALUE",
    ]);
    pair.same(&["put", "w/1", "a"]);
    pair.same(&["put", "w/1", "b"]);
    pair.same(&["put", "w/2", "c"]);
    pair.same(&["del", "w/", "--prefix"]);
    pair.same_lines(&watch, 3 + 5 + 3 + 5 + 5);
    drop(values);
    let past = pair.begin(&["watch", "w/1", "w/3", "--rev", "2"]);
    pair.same_lines(&past, 9 + 6);
    let json = pair.begin(&["watch", "w/1", "--rev", "2", "-w", "json"]);
    let outputs = json.each_ref().map(|running| {
        let event: Value = serde_json::from_str(&running.next(1)[0]).unwrap();
        event["Events"].clone()
    });
    pair.compare(&["watch", "-w", "json"], &outputs);
}

fn past(pair: &mut Pair) {
    pair.same(&["endpoint", "hashkv"]);
    pair.same(&["endpoint", "hashkv", "--rev", "7"]);
    pair.same(&["endpoint", "hashkv", "--rev", "100000"]);
    pair.same(&["compaction", "10"]);
    pair.same(&["compaction", "10"]);
    pair.same(&["compaction", "100000"]);
    pair.same(&["compaction", "12", "--physical"]);
    pair.same(&["compaction", "twelve"]);
    pair.same(&["get", "greeting", "--rev", "11"]);
    pair.same(&["get", "greeting", "--rev", "12", "-w", "json"]);
    pair.same(&["watch", "greeting", "--rev", "5"]);
    pair.same(&["put", "greeting", "after"]);
    pair.same(&["endpoint", "hashkv"]);
    pair.same(&["endpoint", "hashkv", "--rev", "5"]);
}

fn members(pair: &mut Pair) {
    for format in ["simple", "json", "fields"] {
        pair.same(&["member", "list", "-w", format]);
    }
    pair.same(&["member", "list", "--consistency", "s"]);
    pair.same(&["member", "remove", "1234"]);
    pair.same(&["member", "remove", "what"]);
    pair.same(&["member", "remove", "MEMBER"]);
    pair.same(&["member", "promote", "MEMBER"]);
    pair.same(&[
        "member",
        "update",
        "1234",
        "--peer-urls",
        "http://127.0.0.1:1",
    ]);
    pair.same(&["member", "add", "another", "--peer-urls", "nonsense"]);
    // Sort the output before comparing, because etcdctl lists the members in the order of their
    // ids, and the ids differ between the sides.
    let outcomes = pair.sides.each_mut().map(|side| {
        let add = [
            "member",
            "add",
            "another",
            "--learner",
            "--peer-urls",
            "http://127.0.0.1:1",
        ];
        let (code, out, _) = side.outcome(&add, "");
        let id = out.split_whitespace().nth(1).unwrap().to_owned();
        side.ids
            .number(u64::from_str_radix(&id, 16).unwrap(), "ANOTHER");
        let mut lines: Vec<_> = side
            .normalized(&out)
            .split(['\n', ',', '"'])
            .map(str::to_owned)
            .collect();
        lines.sort();
        (code, lines)
    });
    pair.compare(&["member", "add"], &outcomes);
    pair.same(&["member", "promote", "ANOTHER"]);
    pair.same(&[
        "member",
        "update",
        "ANOTHER",
        "--peer-urls",
        "http://127.0.0.1:2",
    ]);
    pair.same(&["move-leader", "ANOTHER"]);
    pair.same(&["member", "remove", "ANOTHER"]);
    pair.same(&["member", "remove", "ANOTHER"]);
    pair.same(&["move-leader", "1234"]);
    pair.same(&["move-leader", "MEMBER"]);
}

fn maintenance(pair: &mut Pair) {
    pair.same(&["alarm", "list"]);
    pair.same(&["alarm", "disarm"]);
    pair.same(&["auth", "status"]);
    pair.same(&["defrag"]);
    pair.same(&["downgrade", "validate", "3.6"]);
    pair.same(&["downgrade", "validate", "3.5"]);
    pair.same(&["downgrade", "validate", "nonsense"]);
    pair.same(&["downgrade", "enable", "3.2"]);
    pair.same(&["downgrade", "cancel"]);
    pair.same(&["endpoint", "health"]);
    let status = pair.sides.each_ref().map(|side| {
        let (code, out, _) = side.outcome(&["endpoint", "status", "-w", "json"], "");
        let mut status: Value = serde_json::from_str(
            &side
                .normalized(&out)
                .replace(":MEMBER", ":1")
                .replace(":CLUSTER", ":2"),
        )
        .unwrap();
        let fields = status[0]["Status"].as_object_mut().unwrap();
        for name in [
            "dbSize",
            "dbSizeInUse",
            "dbSizeQuota",
            "raftIndex",
            "raftAppliedIndex",
        ] {
            assert!(fields.remove(name).unwrap().as_u64().unwrap() > 0, "{name}");
        }
        (code, status)
    });
    pair.compare(&["endpoint", "status", "-w", "json"], &status);
    let fields = pair.sides.each_ref().map(|side| {
        let (code, out, _) = side.outcome(&["endpoint", "status", "-w", "fields"], "");
        let names: Vec<_> = out
            .lines()
            .map(|line| line.split(" : ").next().unwrap().to_owned())
            .collect();
        (code, names)
    });
    pair.compare(&["endpoint", "status", "-w", "fields"], &fields);
}

fn leases(pair: &mut Pair) {
    pair.same_with_new_id(&["lease", "grant", "6000"], 1, "FIRST");
    pair.same_with_new_id(&["lease", "grant", "600"], 1, "SECOND");
    pair.same(&["lease", "grant", "what"]);
    pair.same(&["lease", "grant", "9000000001"]);
    pair.same(&["put", "leased", "x", "--lease", "FIRST"]);
    pair.same(&["put", "leased/too", "x", "--lease", "FIRST"]);
    pair.same(&["get", "leased", "-w", "fields"]);
    pair.same(&["lease", "timetolive", "FIRST", "--keys"]);
    pair.same(&["lease", "timetolive", "FIRST"]);
    pair.same(&["lease", "timetolive", "123"]);
    pair.same(&["lease", "keep-alive", "FIRST", "--once"]);
    // Authentication is disabled, so any user name is accepted.
    pair.same(&[
        "lease",
        "keep-alive",
        "FIRST",
        "--once",
        "--user",
        "somebody:secret",
    ]);
    pair.same(&["lease", "keep-alive", "123", "--once"]);
    pair.same(&["put", "leased/too", "x", "--lease", "SECOND"]);
    pair.same(&["lease", "revoke", "FIRST"]);
    pair.same(&["lease", "revoke", "FIRST"]);
    pair.same(&["lease", "list"]);
    pair.same(&["get", "leased", "--prefix"]);
    pair.same(&["lease", "revoke", "SECOND"]);
    pair.same(&["lease", "list"]);
    pair.same(&["get", "leased", "--prefix"]);
}

fn locks(pair: &mut Pair) {
    pair.same(&["lock", "a-lock", "echo", "held"]);
    pair.same(&["lock", "a-lock", "false"]);
    let holders = pair.begin(&["lock", "a-lock"]);
    for holder in &holders {
        assert!(holder.next(1)[0].starts_with("a-lock/"));
    }
    drop(holders);
    let leaders = pair.begin(&["elect", "an-election", "me"]);
    for leader in &leaders {
        let printed = leader.next(2);
        assert!(
            printed[0].starts_with("an-election/") && printed[1] == "me",
            "{printed:?}"
        );
    }
    let observers = pair.begin(&["elect", "-l", "an-election"]);
    for observer in &observers {
        assert_eq!(observer.next(2)[1], "me");
    }
}

/// Runs `etcdctl make-mirror` from etcd to the adapter, and then from the adapter to etcd.
async fn mirrors(pair: &mut Pair) {
    for (from, to, prefix) in [(0, 1, "mirror/there/"), (1, 0, "mirror/back/")] {
        let source = &pair.sides[from].ctl;
        let mirror = &pair.sides[to].ctl;
        let key = |number: i32| format!("{prefix}{number}");
        (0..3).for_each(|number| drop(source.stdout(&["put", &key(number), "before"])));
        let running = RunningCommand::begin(
            source,
            &["make-mirror", mirror.endpoints(), "--prefix", prefix],
        );
        let wait_for = async |wanted: &str| {
            let has_it = async || mirror.stdout(&["get", prefix, "--prefix"]) == wanted;
            eventually(&format!("the mirror has {wanted}"), has_it)
                .await
                .unwrap();
        };
        wait_for(
            &(0..3)
                .map(|number| format!("{}\nbefore\n", key(number)))
                .collect::<String>(),
        )
        .await;
        source.stdout(&["put", &key(1), "after"]);
        source.stdout(&["del", &key(2)]);
        wait_for(&format!("{}\nbefore\n{}\nafter\n", key(0), key(1))).await;
        drop(running);
        pair.compared += 1;
    }
}
