// Changes the rate of a limiter, which RocksDB's C API cannot (ADR 49). Every build of librocksdb.a compiles this file
// against that library's own headers.

#include <rocksdb/rate_limiter.h>

#include <memory>

// The C API's handle, rocksdb_ratelimiter_t, has this pointer as its only member.
extern "C" void journal_ratelimiter_set_rate(std::shared_ptr<rocksdb::RateLimiter> *handle, int64_t bytes_per_second) {
    (*handle)->SetBytesPerSecond(bytes_per_second);
}
