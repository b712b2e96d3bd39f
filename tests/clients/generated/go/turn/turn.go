// Runs a streamed turn with a tool, and prints its answer.
package main

import (
	"context"
	"fmt"
	"net/http"
	"os"

	"chat/store"
)

type object = map[string]any

func main() {
	ctx, id, window := context.Background(), "turn", &store.WindowBody{Format: new(store.WindowBodyFormat("openai"))}
	client := must(store.NewClientWithResponses(os.Getenv("CONTEXTSTORE_URL"), store.WithRequestEditorFn(func(_ context.Context, request *http.Request) error {
		request.Header.Set("Authorization", "Bearer "+os.Getenv("CONTEXTSTORE_API_KEY"))
		return nil
	})))
	question := object{"id": "q-1", "role": "user", "content": "Where is my order?"}
	token := *must(client.BeginTurnWithResponse(ctx, id, &store.BeginTurnParams{Create: new(true)}, store.TurnBody{Message: new(any(question)), Window: window})).JSON200.Token
	write := func(message object) *store.TurnResponse {
		return must(client.WriteTurnWithResponse(ctx, id, token, nil, store.WriteBody{Messages: &[]any{message}, Window: window})).JSON200
	}
	write(object{"role": "assistant", "tool_calls": []object{{"id": "c-1", "type": "function", "function": object{"name": "track", "arguments": "{}"}}}})
	write(object{"role": "tool", "tool_call_id": "c-1", "content": "In transit"})
	for _, text := range []string{"It is", " on its way."} {
		if must(client.ReportProgressWithResponse(ctx, store.LiveBody{Turns: []store.Progress{{ContextId: id, Token: token, Text: &text}}})).JSON200.Turns[0].State == "stopped" {
			return
		}
	}
	fmt.Println(*write(object{"role": "assistant", "content": "It is on its way."}).Answer)
}
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
