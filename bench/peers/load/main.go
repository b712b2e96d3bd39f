// Writes to the nodes of `bench/cluster/systems.py`, and prints the number of writes as one JSON object.
//
// Each connection has one pending write.
// The measurement starts when every connection has made one write. A write that fails ends the program with an error.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"peers/shared"
)

// plan describes the load. With n targets, connections i, i+n, … write to targets[i], under keys[i] in turn.
type plan struct {
	Targets     []string   `json:"targets"`
	Keys        [][]string `json:"keys"`
	Body        string     `json:"body"`
	Connections int        `json:"connections"`
	Seconds     float64    `json:"seconds"`
}

func run() error {
	var p plan
	if err := json.NewDecoder(os.Stdin).Decode(&p); err != nil {
		return err
	}
	workers := make([]func() error, p.Connections)
	for i := range workers {
		target := p.Targets[i%len(p.Targets)]
		conn, err := shared.Dial(target)
		if err != nil {
			return err
		}
		var requests [][]byte
		for _, key := range p.Keys[i%len(p.Targets)] {
			requests = append(requests, fmt.Appendf(nil, "POST %s HTTP/1.1\r\nHost: %s\r\n%sContent-Length: %d\r\n\r\n%s",
				key, target, "Content-Type: application/json\r\n", len(p.Body), p.Body))
		}
		at := i / len(p.Targets) * 7
		workers[i] = func() error {
			at++
			_, err := conn.Ask(requests[at%len(requests)])
			return err
		}
	}
	times, err := shared.Work(workers, p.Seconds)
	if err != nil {
		return err
	}
	if len(times.Each) == 0 {
		return errors.New("no write was acknowledged")
	}
	return json.NewEncoder(os.Stdout).Encode(map[string]any{
		"writes": len(times.Each), "all_writes": len(times.Each) + len(workers), "seconds": times.Elapsed.Seconds(),
	})
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
