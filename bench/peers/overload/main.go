// The clients of `bench/cluster/overload.py`. Reads a plan as JSON, and prints one JSON object with a result for each group of clients.
//
// With a rate, a client's tasks are due at random times, whatever became of earlier ones; a late task is sent at once. After a 503 a client waits
// for Retry-After, and up to half as long again, as ours do. Then it repeats the request.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"sync"
	"time"

	"peers/shared"
)

type plan struct {
	Targets []string         `json:"targets"`
	WarmUp  float64          `json:"warm_up"` // seconds before the measurement; failures count in them too
	Seconds float64          `json:"seconds"`
	Groups  map[string]group `json:"groups"`
}

type group struct {
	Tasks   [][]string `json:"tasks"` // each is a series of HTTP requests
	Clients int        `json:"clients"`
	Rate    float64    `json:"rate"`    // tasks per second of all clients; 0 for a closed loop
	Timeout float64    `json:"timeout"` // seconds for each request
	Fresh   bool       `json:"fresh"`   // each request opens a connection
}

type result struct {
	Rate    float64 `json:"rate"` // completed tasks per second
	P50     float64 `json:"p50_ms"`
	P99     float64 `json:"p99_ms"`
	Refused int     `json:"refused"`
	Failed  int     `json:"failed"`
	Failure string  `json:"failure"` // the last one
	lock    sync.Mutex
	times   []time.Duration
}

type client struct {
	group
	target string
	conn   *shared.Conn
	result *result
}

func seconds(count float64) time.Duration { return time.Duration(count * float64(time.Second)) }

// ask returns the pause that a 503 asks for, or 0 after a success.
func (c *client) ask(request []byte) (pause time.Duration, err error) {
	deadline := time.Now().Add(seconds(c.Timeout))
	if c.conn == nil {
		conn, err := (&net.Dialer{Deadline: deadline}).Dial("tcp", c.target)
		if err != nil {
			return 0, err
		}
		c.conn = &shared.Conn{Conn: conn, Reader: bufio.NewReaderSize(conn, 64<<10)}
	}
	defer func() {
		if err != nil || c.Fresh {
			c.conn.Close()
			c.conn = nil
		}
	}()
	_ = c.conn.SetDeadline(deadline)
	if _, err = c.conn.Write(request); err != nil {
		return 0, err
	}
	status, length, err := c.conn.ReadHeaders()
	if err != nil {
		return 0, err
	}
	if status[9] == '2' {
		_, err = c.conn.Reader.Discard(length)
		return 0, err
	}
	body, _ := c.conn.Reader.Peek(length)
	if pause = c.conn.Pause(string(body)); pause == 0 {
		return 0, shared.Refused{Status: status, Body: string(body)}
	}
	_, err = c.conn.Reader.Discard(length)
	return pause, err
}

// complete sends a request until it succeeds or fails.
func (c *client) complete(request []byte) bool {
	for {
		pause, err := c.ask(request)
		if err == nil && pause == 0 {
			return true
		}
		c.result.lock.Lock()
		if err != nil {
			c.result.Failed++
			c.result.Failure = err.Error()
		} else {
			c.result.Refused++
		}
		c.result.lock.Unlock()
		if err != nil {
			return false
		}
		time.Sleep(pause)
	}
}

// run works until the process ends. Tasks count if they end after `from`.
func (c *client) run(tasks [][][]byte, from time.Time) {
	for due := time.Now(); ; {
		if c.Rate > 0 {
			due = due.Add(seconds(rand.ExpFloat64() * float64(c.Clients) / c.Rate))
			time.Sleep(time.Until(due))
		}
		begun := time.Now()
		if slices.ContainsFunc(tasks[rand.IntN(len(tasks))], func(request []byte) bool { return !c.complete(request) }) {
			continue
		}
		if now := time.Now(); now.After(from) {
			c.result.lock.Lock()
			c.result.times = append(c.result.times, now.Sub(begun))
			c.result.lock.Unlock()
		}
	}
}

func main() {
	var p plan
	if err := json.NewDecoder(os.Stdin).Decode(&p); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	from, results := time.Now().Add(seconds(p.WarmUp)), map[string]*result{}
	for name, g := range p.Groups {
		results[name] = &result{}
		tasks := make([][][]byte, len(g.Tasks))
		for i, task := range g.Tasks {
			for _, request := range task {
				tasks[i] = append(tasks[i], []byte(request))
			}
		}
		for i := range g.Clients {
			go (&client{group: g, target: p.Targets[i%len(p.Targets)], result: results[name]}).run(tasks, from)
		}
	}
	time.Sleep(time.Until(from.Add(seconds(p.Seconds))))
	for _, r := range results {
		r.lock.Lock() // for good: the measurement is over
		slices.Sort(r.times)
		r.Rate = float64(len(r.times)) / time.Since(from).Seconds()
		if len(r.times) > 0 {
			r.P50, r.P99 = shared.Quantile(r.times, 0.5), shared.Quantile(r.times, 0.99)
		}
	}
	_ = json.NewEncoder(os.Stdout).Encode(results)
}
