package main

// The objects that all commands write and read.

import (
	"context"
	"strconv"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"

	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
)

func (s *server) namespace(ctx context.Context, name string) error {
	namespace := &core.Namespace{ObjectMeta: meta.ObjectMeta{Name: name}}
	_, err := s.core.CoreV1().Namespaces().Create(ctx, namespace, meta.CreateOptions{})
	return err
}

func (s *server) maps(namespace string) corev1.ConfigMapInterface {
	return s.core.CoreV1().ConfigMaps(namespace)
}

func configMap(name, value string) *core.ConfigMap {
	return &core.ConfigMap{ObjectMeta: meta.ObjectMeta{Name: name}, Data: map[string]string{"value": value}}
}

// A watchEvent is one event of a watch on config maps, reduced to what the checks compare.
type watchEvent struct {
	kind    watch.EventType
	name    string
	value   string
	version int64
}

// version parses a resource version. Invalid text yields 0, which is before all versions.
func version(text string) int64 {
	number, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return 0
	}
	return number
}

// number parses the value of a counter. Invalid text yields -1.
func number(text string) int {
	number, err := strconv.Atoi(text)
	if err != nil {
		return -1
	}
	return number
}
