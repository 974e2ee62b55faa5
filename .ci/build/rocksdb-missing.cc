// The functions of RocksDB's C API that the adapter links, and that Debian 12's version (7.8) lacks. They are weak,
// so the functions of a newer package win.

#include <rocksdb/db.h>
#include <rocksdb/write_batch.h>

#include <cstdlib>
#include <cstring>
#include <vector>

// Each handle of the C API is a struct that begins with what it wraps.
template <typename Wrapped> struct Handle {
    Wrapped wrapped;
};

// Flushes the column families in one call, because only that is atomic.
extern "C" __attribute__((weak)) void rocksdb_flush_cfs(
    Handle<rocksdb::DB *> *db, const Handle<rocksdb::FlushOptions> *options,
    Handle<rocksdb::ColumnFamilyHandle *> **families, int count, char **error) {
    std::vector<rocksdb::ColumnFamilyHandle *> handles;
    for (int i = 0; i < count; i++) handles.push_back(families[i]->wrapped);
    rocksdb::Status status = db->wrapped->Flush(options->wrapped, handles);
    if (!status.ok()) *error = strdup(status.ToString().c_str());
}

extern "C" __attribute__((weak)) Handle<rocksdb::WriteBatch> *rocksdb_writebatch_create_with_params(
    size_t reserved_bytes, size_t max_bytes, size_t protection_bytes, size_t timestamp_bytes) {
    return new Handle<rocksdb::WriteBatch>{
        rocksdb::WriteBatch(reserved_bytes, max_bytes, protection_bytes, timestamp_bytes)};
}

// The bindings name this function in a destructor. It never runs, because the adapter creates no such manager.
extern "C" __attribute__((weak)) void rocksdb_write_buffer_manager_destroy(void *) { abort(); }
