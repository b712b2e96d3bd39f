// As long_chat.py, for OpenAI's Go SDK. It has no tools.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"

	"github.com/openai/openai-go/v3"
	"github.com/openai/openai-go/v3/responses"
)

func main() {
	client, answers := openai.NewClient(), []string{}
	request := responses.ResponseNewParams{Model: os.Args[3]}
	request.Instructions = openai.String("Answer in one short sentence.")
	for _, question := range os.Args[4:] {
		request.Input.OfString = openai.String(question)
		var last responses.Response
		stream := client.Responses.NewStreaming(context.Background(), request)
		for stream.Next() {
			last = stream.Current().Response
		}
		if stream.Err() != nil {
			log.Fatal(stream.Err())
		}
		answers = append(answers, last.OutputText())
		request.PreviousResponseID = openai.String(last.ID)
	}
	json.NewEncoder(os.Stdout).Encode(answers)
}
