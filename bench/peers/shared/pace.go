// Package shared has what the loads of the benchmarks have in common: the pace of their workers, and HTTP with as little work as wrk.
package shared

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Times are the results of all workers.
type Times struct {
	Each    []time.Duration // sorted
	Elapsed time.Duration
}

// Work lets each worker run again and again for some seconds. A run begins when the last one ends.
//
// The measurement starts when each worker has made one run, which does not count. The first error ends the work of its worker and is returned.
func Work(workers []func() error, seconds float64) (Times, error) {
	var ready, done sync.WaitGroup
	var failed atomic.Pointer[error]
	start, times := make(chan time.Time), make([][]time.Duration, len(workers))
	for i, work := range workers {
		ready.Add(1)
		done.Add(1)
		go func() {
			defer done.Done()
			err := work()
			if err != nil {
				failed.Store(&err)
			}
			ready.Done()
			begun := <-start
			due := begun // So each worker makes a run, however late it begins.
			until := begun.Add(time.Duration(seconds * float64(time.Second)))
			for err == nil && due.Before(until) {
				if err = work(); err != nil {
					failed.Store(&err)
					return
				}
				now := time.Now()
				times[i] = append(times[i], now.Sub(due))
				due = now
			}
		}()
	}
	ready.Wait()
	begun := time.Now()
	for range workers {
		start <- begun
	}
	done.Wait()
	elapsed := time.Since(begun)
	if err := failed.Load(); err != nil {
		return Times{}, *err
	}
	flat := slices.Concat(times...)
	slices.Sort(flat)
	return Times{flat, elapsed}, nil
}

// Quantile returns a quantile of sorted times in milliseconds.
func Quantile(sorted []time.Duration, share float64) float64 {
	return sorted[min(int(share*float64(len(sorted))), len(sorted)-1)].Seconds() * 1000
}
