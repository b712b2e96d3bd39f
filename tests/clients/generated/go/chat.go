// Holds a chat through the generated client, and prints what it has read as JSON.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"

	"chat/store"
)

type object = map[string]any

func main() {
	ctx, id := context.Background(), "chat"
	withKey := store.WithRequestEditorFn(func(_ context.Context, request *http.Request) error {
		request.Header.Set("Authorization", "Bearer "+os.Getenv("CONTEXTSTORE_API_KEY"))
		return nil
	})
	client := must(store.NewClientWithResponses(os.Getenv("CONTEXTSTORE_URL"), withKey))

	settings := store.ContextBody{Metadata: &object{"user": "ana & bo=b", "team": "red"}}
	must(client.PutContextWithResponse(ctx, id, nil, settings))
	question := object{"role": "user", "parts": []object{{"type": "text", "text": "Où est-il ?"}}}
	must(client.AppendMessagesWithResponse(ctx, id, nil, store.AppendBody{Message: new(any(question))}))
	answer := object{"role": "assistant", "content": "In 東京 📦"}
	from := store.AppendMessagesParams{Format: new(store.AppendMessagesParamsFormat("openai"))}
	must(client.AppendMessagesWithResponse(ctx, id, &from, store.AppendBody{Messages: &[]any{answer}}))

	history := must(client.GetMessagesWithResponse(ctx, id, nil)).JSON200
	window := must(client.GetWindowWithResponse(ctx, id, nil)).JSON200
	to := store.GetWindowParams{Format: new(store.GetWindowParamsFormat("openai"))}
	openai := must(client.GetWindowWithResponse(ctx, id, &to)).JSON200
	filter := store.ListContextsParams{Where: &[]string{"user=ana & bo=b", "team=red"}}
	fmt.Println(string(must(json.Marshal(object{
		"history": must(history.AsMessagesResponse()),
		"window":  must(window.AsWindowResponse()),
		"openai":  must(openai.AsFormattedWindow()),
		"list":    must(client.ListContextsWithResponse(ctx, &filter)).JSON200,
		"export":  string(must(client.ExportContextWithResponse(ctx, id, nil)).Body),
	}))))
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
