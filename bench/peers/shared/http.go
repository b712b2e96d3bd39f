package shared

import (
	"bufio"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Conn sends prepared HTTP/1.1 requests on one connection.
type Conn struct {
	net.Conn
	Reader     *bufio.Reader
	retryAfter string // that header of the last response
	body       []byte
}

// Refused is a complete response with an error status.
type Refused struct{ Status, Body string }

func (r Refused) Error() string { return r.Status + " " + r.Body }

// Dial opens a connection.
func Dial(target string) (*Conn, error) {
	conn, err := net.Dial("tcp", target)
	if err != nil {
		return nil, err
	}
	return &Conn{Conn: conn, Reader: bufio.NewReaderSize(conn, 16<<10)}, nil
}

// Ask sends a request and returns the body of its response, which is valid until the next call. An error status is a Refused.
//
// An overloaded node writes nothing and names a pause. Then Ask waits and repeats the request, as a client would, for up to a minute.
func (c *Conn) Ask(request []byte) ([]byte, error) {
	body, err := c.askOnce(request)
	for waited := time.Duration(0); err != nil && waited < time.Minute; {
		pause := c.Pause(err.Error())
		if pause == 0 {
			break
		}
		time.Sleep(pause)
		waited += pause
		body, err = c.askOnce(request)
	}
	return body, err
}

// Pause returns how long our clients wait after the last response, whose body is given; 0 unless it says that the node is overloaded.
func (c *Conn) Pause(body string) time.Duration {
	if !strings.Contains(body, `"overloaded"`) {
		return 0
	}
	seconds, _ := strconv.ParseFloat(c.retryAfter, 64)
	return time.Duration(seconds * (1 + rand.Float64()/2) * float64(time.Second))
}

func (c *Conn) askOnce(request []byte) ([]byte, error) {
	if _, err := c.Write(request); err != nil {
		return nil, err
	}
	status, length, err := c.ReadHeaders()
	if err != nil {
		return nil, err
	}
	if length < 0 {
		return nil, errors.New(status + ": the response has no Content-Length")
	}
	c.body = slices.Grow(c.body[:0], length)[:length]
	if _, err = io.ReadFull(c.Reader, c.body); err != nil {
		return nil, err
	}
	if status[9] != '2' {
		return nil, Refused{status, string(c.body)}
	}
	return c.body, nil
}

// ReadHeaders reads the status line and the headers of a response. The length is -1 without a Content-Length.
func (c *Conn) ReadHeaders() (status string, length int, err error) {
	line, err := c.Reader.ReadSlice('\n')
	if err != nil {
		return "", 0, err
	}
	status = strings.TrimSpace(string(line))
	if len(status) < 12 {
		return "", 0, errors.New("no HTTP status: " + status)
	}
	for length, c.retryAfter = -1, ""; ; {
		line, err := c.Reader.ReadSlice('\n')
		if err != nil {
			return "", 0, err
		}
		if len(line) <= 2 {
			return status, length, nil
		}
		if name, value, _ := strings.Cut(string(line), ":"); strings.EqualFold(name, "content-length") {
			if length, err = strconv.Atoi(strings.TrimSpace(value)); err != nil {
				return "", 0, err
			}
		} else if strings.EqualFold(name, "retry-after") {
			c.retryAfter = strings.TrimSpace(value)
		}
	}
}
