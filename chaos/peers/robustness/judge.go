package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
	"go.uber.org/zap"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

// searchMax limits Porcupine's search, as in etcd's tests. A search that reaches it fails the run.
const searchMax = 5 * time.Minute

// judge runs all of etcd's validators.
func judge(log *zap.Logger, load traffic.Traffic, reports []report.ClientReport, changes []change) error {
	var operations []porcupine.Operation
	for _, client := range reports {
		operations = append(operations, client.KeyValue...)
	}
	persisted, void, err := persistedRequests(operations, changes)
	if err != nil {
		return err
	}
	config := validate.Config{ExpectRevisionUnique: load.ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(log, config, without(reports, void), persisted, searchMax)
	// The result's own Error method accepts a validator that has not run.
	for _, verdict := range []struct {
		validator string
		validate.Result
	}{
		{"assumptions", result.Assumptions},
		{"linearization", result.Linearization.Result},
		{"watch", result.Watch},
		{"serializable", result.Serializable},
	} {
		if verdict.Status != validate.Success {
			return fmt.Errorf("%s: %s", verdict.validator, verdict.String())
		}
	}
	return nil
}

// without leaves out the failed writes that had no effect, so that Porcupine cannot explain an answer by them. etcd's
// validator does that only for unique writes, and each other one can double the search.
func without(reports []report.ClientReport, void []porcupine.Operation) []report.ClientReport {
	// A client makes one call at a time.
	type call struct {
		client int
		at     int64
	}
	isVoid := map[call]bool{}
	for _, op := range void {
		isVoid[call{op.ClientId, op.Call}] = true
	}
	reports = slices.Clone(reports)
	for i, client := range reports {
		reports[i].KeyValue = slices.DeleteFunc(slices.Clone(client.KeyValue), func(op porcupine.Operation) bool {
			return isVoid[call{op.ClientId, op.Call}]
		})
	}
	return reports
}

// counts says how much the validators had to judge.
type counts struct {
	answered, oldReads, compactions, failed, failedWrites, events int
}

func count(reports []report.ClientReport) (c counts) {
	for _, client := range reports {
		c.events += client.WatchEventCount()
		for _, op := range client.KeyValue {
			request := requestOf(op)
			if hasFailed(op) {
				c.failed++
				if !request.IsRead() {
					c.failedWrites++
				}
				continue
			}
			c.answered++
			if request.Type == model.Range && request.Range.Revision != 0 {
				c.oldReads++
			}
			if request.Type == model.Compact {
				c.compactions++
			}
		}
	}
	return c
}

func (c counts) String() string {
	return fmt.Sprintf("%d requests answered (%d reads of old revisions, %d compactions), %d failed (%d writes), %d watch events",
		c.answered, c.oldReads, c.compactions, c.failed, c.failedWrites, c.events)
}
