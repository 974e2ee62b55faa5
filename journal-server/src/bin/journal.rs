//! `journal`: the operator's command line tool.

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() {
    journal_client::exit::after(|| journal_server::tool::main(std::env::args_os().collect()))
}
