package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"time"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	informers "k8s.io/client-go/informers/core/v1"
	"k8s.io/client-go/tools/cache"
)

// follow keeps a copy of all config maps with an informer, as controllers do, until the copy contains the config map
// that --last names. The copy must then equal the server's list.
func follow(flags *flag.FlagSet) func(context.Context, []*server) error {
	last := flags.String("last", "", "the config map after which to compare, `NAMESPACE/NAME`")
	return func(ctx context.Context, servers []*server) error {
		s := servers[0]
		informer := informers.NewConfigMapInformer(s.core, meta.NamespaceAll, 0, cache.Indexers{})
		go informer.Run(ctx.Done())
		if !cache.WaitForCacheSync(ctx.Done(), informer.HasSynced) {
			return context.Cause(ctx)
		}
		fmt.Printf("following %d config maps\n", len(informer.GetStore().ListKeys()))
		return until(ctx, 100*time.Millisecond, func() error {
			if _, found, err := informer.GetStore().GetByKey(*last); err != nil || !found {
				return fmt.Errorf("the copy does not have %s (%v)", *last, err)
			}
			list, err := s.maps(meta.NamespaceAll).List(ctx, meta.ListOptions{})
			if err != nil {
				return err
			}
			listed, copied := map[string]string{}, map[string]string{}
			for _, object := range list.Items {
				listed[object.Namespace+"/"+object.Name] = object.ResourceVersion
			}
			for _, object := range informer.GetStore().List() {
				object := object.(*core.ConfigMap)
				copied[object.Namespace+"/"+object.Name] = object.ResourceVersion
			}
			if !maps.Equal(listed, copied) {
				return fmt.Errorf("the copy (%d config maps) differs from the server's list (%d) in names or versions", len(copied), len(listed))
			}
			fmt.Printf("the copy has the %d config maps that the server lists\n", len(copied))
			return nil
		})
	}
}
