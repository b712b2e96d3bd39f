// Package shared has what the loads of the benchmarks have in common: the pace of their workers, and HTTP with as little work as wrk.
package shared

import (
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Pace says when and for how long workers work.
type Pace struct {
	Seconds float64 `json:"seconds"`
	Rate    float64 `json:"rate"` // runs per second of all workers together; 0 for a closed loop
	Runs    int64   `json:"runs"` // maximum number of runs; 0 for no limit
}

// Times are the results of all workers.
type Times struct {
	Each    []time.Duration // sorted
	Elapsed time.Duration
}

// Work lets each worker run again and again. In a closed loop a run begins when the last one ends. With a rate, runs are due at fixed times.
// A worker gets the time at which its run was due, and each time counts from then on, even if the run began late.
//
// The measurement starts when each worker has made one run, which does not count. The first error ends the work of its worker and is returned.
func Work(workers []func(due time.Time) error, pace Pace) (Times, error) {
	var ready, done sync.WaitGroup
	var failed atomic.Pointer[error]
	var slots atomic.Int64
	start, times := make(chan time.Time), make([][]time.Duration, len(workers))
	for i, work := range workers {
		ready.Add(1)
		done.Add(1)
		go func() {
			defer done.Done()
			err := work(time.Now())
			if err != nil {
				failed.Store(&err)
			}
			ready.Done()
			begun := <-start
			due := begun // So each worker makes a run, however late it begins.
			until := begun.Add(time.Duration(pace.Seconds * float64(time.Second)))
			for err == nil && due.Before(until) {
				slot := slots.Add(1) - 1
				if pace.Runs > 0 && slot >= pace.Runs {
					return
				}
				if pace.Rate > 0 {
					due = begun.Add(time.Duration(float64(slot) / pace.Rate * float64(time.Second)))
					if !due.Before(until) {
						return
					}
					time.Sleep(time.Until(due))
				}
				if err = work(due); err != nil {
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

// CPUSeconds returns the CPU time of this process.
func CPUSeconds() float64 {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
	return float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e9
}
