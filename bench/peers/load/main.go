// Writes to the systems of `bench/cluster/systems.py`, and prints the latencies as one JSON object.
//
// Each connection has one pending write. By default this is a closed loop. With a rate it is an open loop: writes are due at fixed times, and
// their latency counts from then on, even if they are sent late.
//
// The measurement starts when every connection has made one write. A write that fails ends the program with an error.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"peers/shared"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// plan describes the load. With n targets, connections i, i+n, … write to targets[i], under keys[i] in turn.
type plan struct {
	Kind        string     `json:"kind"`
	Targets     []string   `json:"targets"`
	Keys        [][]string `json:"keys"`
	Body        string     `json:"body"`
	Batch       int        `json:"batch"`
	Connections int        `json:"connections"`
	Shared      int        `json:"shared"` // etcd: number of writers that share a connection
	Seconds     float64    `json:"seconds"`
	Rate        float64    `json:"rate"`   // writes per second; 0 for a closed loop
	Writes      int64      `json:"writes"` // maximum number of writes; 0 for no limit
	Times       bool       `json:"times"`  // print the latency of each write
}

type writer interface {
	// write makes one durable write under a key; a batch counts as one write.
	write(ctx context.Context, key string) error
}

// httpWriter sends prepared requests on one connection.
type httpWriter struct {
	conn     *shared.Conn
	requests map[string][]byte
	numbers  map[string][]int
}

// number is a placeholder. In a body it is replaced by a unique number for each message.
var number = []byte("##########")
var numbered atomic.Int64

func newHTTPWriter(target string, keys []string, body string) (writer, error) {
	conn, err := shared.Dial(target)
	if err != nil {
		return nil, err
	}
	w := &httpWriter{conn, map[string][]byte{}, map[string][]int{}}
	headers := "Content-Type: application/json\r\n"
	for _, key := range keys {
		w.requests[key] = fmt.Appendf(nil, "POST %s HTTP/1.1\r\nHost: %s\r\n%sContent-Length: %d\r\n\r\n%s",
			key, target, headers, len(body), body)
		for at := bytes.Index(w.requests[key], []byte("\r\n\r\n")); ; {
			found := bytes.Index(w.requests[key][at:], number)
			if found < 0 {
				break
			}
			w.numbers[key] = append(w.numbers[key], at+found)
			at += found + len(number)
		}
	}
	return w, nil
}

func (w *httpWriter) write(_ context.Context, key string) error {
	request := w.requests[key]
	if offsets := w.numbers[key]; len(offsets) > 0 {
		first := numbered.Add(int64(len(offsets))) - int64(len(offsets))
		for i, at := range offsets {
			copy(request[at:], fmt.Sprintf("%0*d", len(number), first+int64(i)))
		}
	}
	_, err := w.conn.Ask(request)
	return err
}

// etcdWriter writes by gRPC. A batch is one transaction.
type etcdWriter struct {
	client *clientv3.Client
	body   string
	batch  int
}

func (w *etcdWriter) write(ctx context.Context, key string) error {
	if w.batch <= 1 {
		_, err := w.client.Put(ctx, key, w.body)
		return err
	}
	puts := make([]clientv3.Op, w.batch)
	for i := range puts {
		puts[i] = clientv3.OpPut(key+"/"+strconv.Itoa(i), w.body)
	}
	_, err := w.client.Txn(ctx).Then(puts...).Commit()
	return err
}

// natsWriter publishes to a stream and waits for the acknowledgement. It sends a whole batch before it waits.
type natsWriter struct {
	stream jetstream.JetStream
	body   []byte
	batch  int
}

func (w *natsWriter) write(ctx context.Context, key string) error {
	if w.batch <= 1 {
		_, err := w.stream.Publish(ctx, key, w.body)
		return err
	}
	acks := make([]jetstream.PubAckFuture, w.batch)
	for i := range acks {
		var err error
		if acks[i], err = w.stream.PublishAsync(key, w.body); err != nil {
			return err
		}
	}
	for _, ack := range acks {
		select {
		case <-ack.Ok():
		case err := <-ack.Err():
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func writers(p plan) ([]writer, error) {
	all := make([]writer, p.Connections)
	shared := map[string]*clientv3.Client{}
	for i := range all {
		target := p.Targets[i%len(p.Targets)]
		switch p.Kind {
		case "http":
			w, err := newHTTPWriter(target, p.Keys[i%len(p.Targets)], p.Body)
			if err != nil {
				return nil, err
			}
			all[i] = w
		case "etcd":
			slot := fmt.Sprintf("%s#%d", target, i/len(p.Targets)/max(p.Shared, 1))
			if shared[slot] == nil {
				client, err := clientv3.New(clientv3.Config{Endpoints: []string{target}, DialTimeout: 5 * time.Second})
				if err != nil {
					return nil, err
				}
				shared[slot] = client
			}
			all[i] = &etcdWriter{shared[slot], p.Body, p.Batch}
		case "nats":
			conn, err := nats.Connect("nats://"+target, nats.DontRandomize(), nats.IgnoreDiscoveredServers())
			if err != nil {
				return nil, err
			}
			stream, err := jetstream.New(conn)
			if err != nil {
				return nil, err
			}
			all[i] = &natsWriter{stream, []byte(p.Body), p.Batch}
		default:
			return nil, fmt.Errorf("unknown kind %q", p.Kind)
		}
	}
	return all, nil
}

func run(p plan) (map[string]any, error) {
	all, err := writers(p)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration((p.Seconds+60)*float64(time.Second)))
	defer cancel()
	workers := make([]func(time.Time) error, len(all))
	for i, w := range all {
		keys := p.Keys[i%len(p.Targets)]
		at := i / len(p.Targets) * 7
		workers[i] = func(time.Time) error {
			at++
			return w.write(ctx, keys[at%len(keys)])
		}
	}
	times, err := shared.Work(workers, shared.Pace{Seconds: p.Seconds, Rate: p.Rate, Runs: p.Writes})
	if err != nil {
		return nil, err
	}
	if len(times.Each) == 0 {
		return nil, errors.New("no write was acknowledged")
	}
	found := map[string]any{
		"writes": len(times.Each), "all_writes": len(times.Each) + len(all), "seconds": times.Elapsed.Seconds(),
		"p50_ms": shared.Quantile(times.Each, 0.50), "p99_ms": shared.Quantile(times.Each, 0.99), "load_cpu_s": shared.CPUSeconds(),
	}
	if p.Times {
		each := make([]float64, len(times.Each))
		for i, took := range times.Each {
			each[i] = took.Seconds() * 1000
		}
		found["times_ms"] = each
	}
	return found, nil
}

// create creates the replicated stream of the NATS servers, with file storage, and returns its leader.
func create(target string, replicas int) (map[string]any, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	conn, err := nats.Connect("nats://" + target)
	if err != nil {
		return nil, err
	}
	manager, err := jetstream.New(conn)
	if err != nil {
		return nil, err
	}
	config := jetstream.StreamConfig{Name: "bench", Subjects: []string{"bench.>"}, Storage: jetstream.FileStorage, Replicas: replicas}
	stream, err := manager.CreateOrUpdateStream(ctx, config)
	if err != nil {
		return nil, err
	}
	info, err := stream.Info(ctx)
	if err != nil {
		return nil, err
	}
	if info.Cluster == nil || info.Cluster.Leader == "" || len(info.Cluster.Replicas) != replicas-1 {
		return nil, errors.New("the stream has no leader yet")
	}
	return map[string]any{"leader": info.Cluster.Leader, "replicas": info.Config.Replicas}, nil
}

func main() {
	stream := flag.String("create-stream", "", "create a NATS stream with three replicas at this server, instead of a load")
	flag.Parse()
	var result map[string]any
	var err error
	if *stream != "" {
		result, err = create(*stream, 3)
	} else {
		var p plan
		var input []byte
		if input, err = io.ReadAll(os.Stdin); err == nil {
			if err = json.Unmarshal(input, &p); err == nil {
				result, err = run(p)
			}
		}
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	_ = json.NewEncoder(os.Stdout).Encode(result)
}
