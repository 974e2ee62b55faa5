// Snappy from the sources of the crate librocksdb-sys. conda-forge's RocksDB links it, although the adapter never uses it.

#include "snappy/snappy-sinksource.cc"
#include "snappy/snappy.cc"

namespace snappy {
// The package was built with a later Snappy, which has this overload.
size_t Compress(Source *reader, Sink *writer) { return Compress(reader, writer, CompressionOptions()); }
}
