// Package etcdtests imports the packages whose tests `run` runs, so that `go mod tidy` keeps what those tests need.
package etcdtests

import (
	_ "go.etcd.io/etcd/tests/v3/common"
	_ "go.etcd.io/etcd/tests/v3/e2e"
)
