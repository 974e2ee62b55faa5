//! File permissions: only the owner may read what this process writes, because stores, archives and
//! work directories hold all Secrets. The umask does this for every file, also for those that
//! RocksDB and `object_store` create.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::OnceLock;

use rustix::fs::Mode;

/// The umask with which the process was started, if [`begin`] has replaced it.
static INHERITED: OnceLock<Mode> = OnceLock::new();

/// Makes all files and directories private that this process creates from now on.
pub fn begin() {
    INHERITED.get_or_init(|| rustix::process::umask(Mode::RWXG | Mode::RWXO));
}

/// Gives a Unix socket the mode that the operator's umask asks for, as with etcd, so that other
/// users can be allowed to connect.
pub fn restore_socket_mode(path: &Path) -> io::Result<()> {
    let Some(umask) = INHERITED.get() else {
        return Ok(());
    };
    std::fs::set_permissions(path, Permissions::from_mode(0o777 & !umask.bits()))
}
